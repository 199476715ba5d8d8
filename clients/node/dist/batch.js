// Publishes a batch, and repeats only those of its failures that cannot overtake a later message.
import { strangerError } from './answer.js';
import { PosthornError } from './errors.js';
import { resultOf } from './messages.js';
import { answeredError, isTransient, splitHeaders, withKey } from './policy.js';
const METHOD = 'GroupService/PublishBatch';
/** In the order of gRPC's numbers. */
const CODES = [
    'ok', 'canceled', 'unknown', 'invalid_argument', 'deadline_exceeded', 'not_found', 'already_exists', 'permission_denied',
    'resource_exhausted', 'failed_precondition', 'aborted', 'out_of_range', 'unimplemented', 'internal', 'unavailable', 'data_loss',
    'unauthenticated',
];
const PROGRESS = { rejected: 0, unknown: 1, done: 2 };
/** Some publishes of a batch have failed. `results` has a result or an error for each publish. */
export class BatchError extends Error {
    results;
    name = 'BatchError';
    constructor(results) {
        const errors = results.filter((result) => result instanceof PosthornError);
        super(`${errors.length} of ${results.length} publishes failed: ${errors[0].message}`, { cause: errors[0] });
        this.results = results;
    }
}
export async function publishBatch(caller, publishes, options) {
    if (publishes.length === 0)
        return [];
    const { publishes: requests = [] } = withKey({ publishes }, splitHeaders(options.headers).key);
    const items = requests.map((request) => ({ request, isOutcomeUnknown: false }));
    try {
        await caller.repeat(METHOD, { publishes }, options, async (send) => {
            const open = items.filter(({ result }) => !result);
            const { results } = await send({ publishes: open.map(({ request }) => request) }).catch((error) => fail(open, error));
            settle(open, results?.length === open.length ? results : fail(open, strangerError()));
        });
    }
    catch (error) {
        if (!(error instanceof PosthornError))
            throw error;
        for (const item of items)
            item.result ??= errorFor(item, error);
    }
    const results = items.flatMap(({ result }) => result ?? []);
    if (results.some((result) => result instanceof PosthornError))
        throw new BatchError(results);
    return results;
}
function fail(items, error) {
    for (const item of items)
        item.isOutcomeUnknown ||= error.isOutcomeUnknown;
    throw error;
}
/** Gives each item its result, unless it needs another attempt. Throws the error of the first that does. */
function settle(items, answers) {
    const furthest = new Map();
    let repeated;
    for (const [index, item] of [...items.entries()].reverse()) {
        const { code, reason = '', message } = answers[index];
        const error = code ? answeredError(METHOD, CODES[code], reason, message) : undefined;
        const { audience: { group, userId, connectionId } = {}, key = '' } = item.request;
        const order = JSON.stringify([group, userId, connectionId, key]);
        const progress = error ? PROGRESS[error.isOutcomeUnknown ? 'unknown' : 'rejected'] : PROGRESS.done;
        const isOvertaken = progress < (furthest.get(order) ?? PROGRESS.rejected);
        if (!isOvertaken)
            furthest.set(order, progress);
        item.isOutcomeUnknown ||= progress === PROGRESS.unknown;
        if (error && isTransient(error) && !isOvertaken)
            repeated = error;
        else
            item.result = error ? errorFor(item, error) : resultOf(answers[index], item.request);
    }
    if (repeated)
        throw repeated;
}
function errorFor({ isOutcomeUnknown }, error) {
    return new PosthornError(error.code, error.message, { ...error, isOutcomeUnknown });
}
