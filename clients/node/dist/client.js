// The calls of a backend.
import { publishBatch } from './batch.js';
import { Caller } from './caller.js';
import { check, checkOptions, settingsOf } from './config.js';
import { PosthornError } from './errors.js';
import { dataOf, payloadOf, resultOf } from './messages.js';
const CALL = ['signal', 'headers'];
const POST = ['idempotencyKey', 'waitFor'];
const PUBLISH = [...POST, 'ttlS', 'waitMaxMs', 'ends', 'transient', 'eventName'];
/** Calls the nodes of one cluster. It connects at its first call, and does not keep the process alive. */
export class Client {
    #caller;
    #stage;
    constructor(config) {
        checkOptions(['nodes', 'api', 'stage', 'token', 'tls', 'timeoutMs', 'attemptTimeoutMs', 'changeTimeoutMs'], config);
        this.#caller = new Caller(settingsOf(config));
        this.#stage = { apiId: config.api, stage: config.stage };
    }
    /** Sends a message as JSON, unless it is `PlainText` or bytes. Each member gets it once, however many attempts that takes. */
    async publish(to, message, options) {
        checkOptions([...PUBLISH, ...CALL], options);
        return this.#count('Publish', this.#requestOf({ ...options, to, message }), options);
    }
    /** Sends up to 1,000 messages or values in one call. Each succeeds or fails alone. Throws a `BatchError` if any has failed. */
    async publishBatch(publishes, options = {}) {
        checkOptions(CALL, options);
        for (const publish of publishes)
            checkOptions(['to', 'message', 'key', 'removes', ...PUBLISH], publish);
        return publishBatch(this.#caller, publishes.map((publish) => this.#requestOf(publish)), options);
    }
    /** Sends a message to one connection of any stage. Unlike `publish`, it fails unless the connection accepts the message. */
    async post(connectionId, message, options = {}) {
        checkOptions([...POST, ...CALL], options);
        const payload = payloadOf(message);
        const request = { connectionId, text: payload.json ?? payload.text, binary: payload.binary, ...deliveryOf(options) };
        const headers = { ...options.headers, 'posthorn-data-type': Object.keys(payload)[0] };
        await this.#caller.call('ConnectionService/PostToConnection', request, { ...options, headers });
    }
    /** Adds the audience's current connections to 1 to 100 groups. */
    async addToGroups(of, groups, options) {
        checkOptions(CALL, options);
        return this.#count('AddToGroups', { audience: this.audience(of), groups }, options);
    }
    async removeFromGroups(of, groups, options) {
        checkOptions(CALL, options);
        return this.#count('RemoveFromGroups', { audience: this.audience(of), groups }, options);
    }
    /** An empty value removes a tag. */
    async setTags(of, tags, options) {
        checkOptions(CALL, options);
        return this.#count('SetTags', { audience: this.audience(of), tags }, options);
    }
    /** The default code is 1000. A repeated call also closes connections that were opened between its attempts. */
    async closeConnections(of, options = {}) {
        checkOptions(['code', 'reason', ...CALL], options);
        return this.#count('CloseConnections', { audience: this.audience(of), closeCode: options.code, closeReason: options.reason }, options);
    }
    /** Yields the audience's connections. It fails if a node does not answer, because the list would be incomplete. */
    async *members(of, options) {
        checkOptions(CALL, options);
        for await (const page of this.#pages('ListMembers', of, options)) {
            if (page.unknownNodes)
                throw new PosthornError('unavailable', `${page.unknownNodes} of the nodes did not list their members`);
            yield* page.members;
        }
    }
    /** Yields all kept messages, or those after a position, oldest first. */
    async *history(of, options = {}) {
        checkOptions(['after', ...CALL], options);
        for (let after = options.after || undefined, hasMore = true; hasMore;) {
            const page = await this.#caller.call('GroupService/ReadHistory', { audience: this.audience(of), pageSize: 1000, after }, options);
            for (const kept of page.messages)
                yield { position: kept.position, data: dataOf(kept), fromUserId: kept.fromUserId, eventName: kept.event };
            ({ position: after, hasMore } = page);
        }
    }
    async deleteHistory(of, options) {
        checkOptions(CALL, options);
        await this.#caller.call('GroupService/DeleteHistory', { audience: this.audience(of) }, options);
    }
    /** Replaces the value of a key. Await one change of a key before the next, or the older value may win. */
    async setValue(of, key, value, options) {
        checkOptions([...PUBLISH, ...CALL], options);
        return this.#count('Publish', this.#requestOf({ ...options, to: of, key, message: value }), options);
    }
    async removeValue(of, key, options) {
        checkOptions([...PUBLISH, ...CALL], options);
        return this.#count('Publish', this.#requestOf({ ...options, to: of, key, removes: true }), options);
    }
    async values(of, options) {
        checkOptions(CALL, options);
        const values = new Map();
        for await (const page of this.#pages('ReadValues', of, options)) {
            for (const value of page.values)
                values.set(value.key, dataOf(value));
        }
        return values;
    }
    /** Returns a text that changes when the values were lost. Ask regularly, and set all again after a change. */
    async valuesEpoch(of, options) {
        checkOptions(CALL, options);
        return (await this.#caller.call('GroupService/ReadValues', { audience: this.audience(of), pageSize: 1 }, options)).epoch;
    }
    /** Calls any unary method, such as `AdminService/GetCluster`, with the same keys, retries and errors. */
    async call(method, request = {}, options) {
        checkOptions(CALL, options);
        return this.#caller.call(method.replace(/^\/?posthorn\.v1\./, ''), request, options);
    }
    /** Returns the form that requests of `call` need. */
    audience(of) {
        const { group, user, connection, everyone, except, where, ...others } = of;
        // Nodes take an audience without a name for everyone, so `{ user: undefined }` must not reach them.
        const isValid = [group, user, connection, everyone === true].filter(Boolean).length === 1 && Object.keys(others).length === 0;
        check(isValid, 'an audience has exactly one of `group`, `user`, `connection` and `everyone`, and may have `except` and `where`');
        return { ...this.#stage, group, userId: user, connectionId: connection, exceptConnectionIds: except, filter: where };
    }
    #requestOf(publish) {
        const { to, key, removes, ttlS, waitMaxMs, ends, transient, eventName: event } = publish;
        const payload = publish.removes ? {} : payloadOf(publish.message);
        return { audience: this.audience(to), ...payload, ...deliveryOf(publish), key, removes, ttlS, waitMaxMs, ends, transient, event };
    }
    async #count(method, request, options) {
        return resultOf(await this.#caller.call(`GroupService/${method}`, request, options));
    }
    async *#pages(method, of, options) {
        const request = { audience: this.audience(of), pageSize: 1000, pageToken: '' };
        do {
            const page = await this.#caller.call(`GroupService/${method}`, request, options);
            yield page;
            request.pageToken = page.nextPageToken;
        } while (request.pageToken);
    }
}
function deliveryOf({ idempotencyKey, waitFor }) {
    return { idempotencyKey, waitFor: waitFor && `WAIT_FOR_${waitFor.toUpperCase()}` };
}
