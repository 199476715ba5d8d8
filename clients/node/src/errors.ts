// The errors of calls.

export type ErrorKind =
  | 'gone' | 'too_slow' | 'invalid' | 'denied' | 'throttled' | 'unavailable' | 'history_ended' | 'position_lost' | 'values_full' | 'other';

/** Reasons are in upper case, and codes in lower case. */
const CAUSES: [ErrorKind, ...string[]][] = [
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

type Facts = Partial<Pick<PosthornError, 'reason' | 'isOutcomeUnknown' | 'node' | 'attempts' | 'retryAfterMs' | 'cause'>>;

/** Describes the last attempt of a failed call. */
export class PosthornError extends Error {
  override name = 'PosthornError';
  readonly kind: ErrorKind;
  /** Posthorn's reason, such as `CONNECTION_GONE`. It is empty if no node has answered. */
  readonly reason: string = '';
  /** The call may have had its effect, or may still have it. If this is false, it had none. */
  isOutcomeUnknown = false;
  /** The address that was called. */
  node = '';
  attempts = 0;
  /** The pause that the node has asked for, or 0. It is infinite if the node forbids another attempt. */
  readonly retryAfterMs: number = 0;

  /** @param code A code of the Connect protocol, such as `not_found`. */
  constructor(readonly code: string, message: string, facts: Facts = {}) {
    super(message);
    Object.assign(this, facts);
    this.kind = CAUSES.find(([, ...causes]) => causes.includes(this.reason) || causes.includes(code))?.[0] ?? 'other';
  }
}

/** The address or its settings of TLS are wrong, so only another address can help. */
export class AddressError extends PosthornError {}

/** A proxy has answered with a status such as 500. It may have passed the request on. */
export class ProxyError extends PosthornError {}
