import { type Audience } from './audience.js';
import type { Ban, BanKind, BanOptions, BlockOptions } from './bans.js';
import { type Config } from './config.js';
import type { CallOptions, Member, Message, PostOptions, Publish, PublishOptions, Result, ValueOptions } from './messages.js';
import type { Fields } from './policy.js';
/** Calls the nodes of one cluster. It connects at its first call, and does not keep the process alive. */
export declare class Client {
    #private;
    constructor(config: Config);
    /** Sends a message as JSON, unless it is `PlainText` or bytes. Each member gets it once, however many attempts that takes. */
    publish(to: Audience, message: unknown, options?: PublishOptions & CallOptions): Promise<Result>;
    /** Sends up to 1,000 messages or values in one call. Each succeeds or fails alone. Throws a `BatchError` if any has failed. */
    publishBatch(publishes: Publish[], options?: CallOptions): Promise<Result[]>;
    /** Sends a message to one connection of any stage. Unlike `publish`, it fails unless the connection accepts the message. */
    post(connectionId: string, message: unknown, options?: PostOptions & CallOptions): Promise<void>;
    /** Adds the audience's current connections to 1 to 100 groups. */
    addToGroups(of: Audience, groups: string[], options?: CallOptions): Promise<Result>;
    removeFromGroups(of: Audience, groups: string[], options?: CallOptions): Promise<Result>;
    /** An empty value removes a tag, and `undefined` leaves it as it is. */
    setTags(of: Audience, tags: Record<string, string | undefined>, options?: CallOptions): Promise<Result>;
    /** The default code is 1000. A repeated call also closes connections that were opened between its attempts. */
    closeConnections(of: Audience, options?: {
        code?: number;
        reason?: string;
    } & CallOptions): Promise<Result>;
    /**
     * Closes a user's connections, and returns their number. Rejects the user's earlier tokens for `durationS`, which must outlast them.
     * The call takes up to a second, so that a token that is issued after it works.
     */
    revokeTokens(user: string, durationS: number, options?: BanOptions & CallOptions): Promise<number>;
    /** Closes a user's connections, and returns their number. Rejects new ones, by default until the block is lifted. */
    blockUser(user: string, options?: BlockOptions & CallOptions): Promise<number>;
    /** Like `blockUser`, for an IP address or a network such as `192.0.2.0/24`. */
    blockAddress(address: string, options?: BlockOptions & CallOptions): Promise<number>;
    /** Yields the bans that have not ended. */
    listBans(options?: CallOptions): AsyncGenerator<Ban>;
    /** Returns false if there was no such ban, also because an earlier attempt has lifted it. */
    liftBan(kind: BanKind, subject: string, options?: CallOptions): Promise<boolean>;
    /** Yields the audience's connections. It fails if a node or a cell does not answer, because the list would be incomplete. */
    members(of: Audience, options?: CallOptions): AsyncGenerator<Member>;
    /** Yields all kept messages, or those after a position, oldest first. */
    history(of: Audience, options?: {
        after?: string;
    } & CallOptions): AsyncGenerator<Message>;
    deleteHistory(of: Audience, options?: CallOptions): Promise<void>;
    /** Replaces the value of a key. Without `version`, this client's changes of a key take effect in the order of the calls. */
    setValue(of: Audience, key: string, value: unknown, options?: ValueOptions & CallOptions): Promise<Result>;
    removeValue(of: Audience, key: string, options?: ValueOptions & CallOptions): Promise<Result>;
    values(of: Audience, options?: CallOptions): Promise<Map<string, unknown>>;
    /** Returns a text that changes when the values were lost. Ask regularly, and set all again after a change. */
    valuesEpoch(of: Audience, options?: CallOptions): Promise<string>;
    /** Calls any unary method, such as `AdminService/GetCluster`, with the same keys, retries and errors. */
    call<Reply = Record<string, unknown>>(method: `${string}Service/${string}`, request?: Fields, options?: CallOptions): Promise<Reply>;
    /** Returns the form that requests of `call` need. */
    audience(of: Audience): NonNullable<Fields['audience']>;
}
