// The errors of calls.
/** Reasons are in upper case, and codes in lower case. */
const CAUSES = [
    ['gone', 'CONNECTION_GONE'],
    ['too_slow', 'CLIENT_TOO_SLOW'],
    ['throttled', 'THROTTLED', 'OVERLOADED'],
    ['values_full', 'VALUES_FULL'],
    ['history_ended', 'HISTORY_ENDED'],
    ['position_lost', 'POSITION_EXPIRED', 'HISTORY_LOST'],
    ['invalid', 'UNKNOWN_STAGE', 'NO_HISTORY', 'NO_VALUES', 'NEEDS_ENVELOPE', 'IDEMPOTENCY_KEY_REUSED', 'TOO_MANY_GROUPS'],
    ['invalid', 'PAYLOAD_TOO_LARGE', 'invalid_argument', 'out_of_range'],
    ['denied', 'unauthenticated', 'permission_denied'],
    ['unavailable', 'unavailable', 'deadline_exceeded'],
];
/** Describes the last attempt of a failed call. */
export class PosthornError extends Error {
    code;
    name = 'PosthornError';
    kind;
    /** Posthorn's reason, such as `CONNECTION_GONE`. It is empty if no node has answered. */
    reason = '';
    /** The call may have had its effect, or may still have it. If this is false, it had none. */
    isOutcomeUnknown = false;
    /** The address that was called. */
    node = '';
    attempts = 0;
    /** The pause that the node has asked for, or 0. It is infinite if the node forbids another attempt. */
    retryAfterMs = 0;
    /** @param code A code of the Connect protocol, such as `not_found`. */
    constructor(code, message, facts = {}) {
        super(message);
        this.code = code;
        Object.assign(this, facts);
        this.kind = CAUSES.find(([, ...causes]) => causes.includes(this.reason) || causes.includes(code))?.[0] ?? 'other';
    }
}
/** The address or its settings of TLS are wrong, so only another address can help. */
export class AddressError extends PosthornError {
}
/** A proxy has answered with a status such as 500. It may have passed the request on. */
export class ProxyError extends PosthornError {
}
