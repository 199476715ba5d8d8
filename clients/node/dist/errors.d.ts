export type ErrorKind = 'gone' | 'too_slow' | 'invalid' | 'denied' | 'throttled' | 'unavailable' | 'history_ended' | 'position_lost' | 'values_full' | 'other';
type Facts = Partial<Pick<PosthornError, 'reason' | 'isOutcomeUnknown' | 'node' | 'attempts' | 'retryAfterMs' | 'cause'>>;
/** Describes the last attempt of a failed call. */
export declare class PosthornError extends Error {
    readonly code: string;
    name: string;
    readonly kind: ErrorKind;
    /** Posthorn's reason, such as `CONNECTION_GONE`. It is empty if no node has answered. */
    readonly reason: string;
    /** The call may have had its effect, or may still have it. If this is false, it had none. */
    isOutcomeUnknown: boolean;
    /** The address that was called. */
    node: string;
    attempts: number;
    /** The pause that the node has asked for, or 0. It is infinite if the node forbids another attempt. */
    readonly retryAfterMs: number;
    /** @param code A code of the Connect protocol, such as `not_found`. */
    constructor(code: string, message: string, facts?: Facts);
}
/** The address or its settings of TLS are wrong, so only another address can help. */
export declare class AddressError extends PosthornError {
}
/** A proxy has answered with a status such as 500. It may have passed the request on. */
export declare class ProxyError extends PosthornError {
}
export {};
