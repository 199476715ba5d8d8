// The frames that expect an answer: queues them, sends a few at a time, and matches the answers.
//
// Invariants:
//
// * A request is sent at most once, and its promise settles within its time limit.
// * A join or a leave is sent again after a return, with the same ID, until it is answered.

import { PosthornError } from './api.js';
import type { Connection } from './connection.js';
import { decode, type Frame } from './frames.js';
import { Timer } from './timer.js';

/** By default, a node stops reading at 16 unanswered frames. It would then miss pings and acknowledgements. */
const IN_FLIGHT_MAX = 12;
const REQUESTS_MAX = 1000;
const REQUEST_CHARS_MAX = 16 * 1024 * 1024;

/** A join or a leave. */
export interface Change {
  /** Is called each time the frame is sent. */
  frame(): object;
  onAnswer(error: Frame['error']): void;
}

interface Request {
  text: string;
  isSent?: boolean;
  settle(error?: PosthornError, reply?: unknown): void;
}

export class Calls {
  /** Whether a request was sent on this connection. */
  hasSentData = false;
  readonly #connection: Connection;
  readonly #changes = new Map<number, Change>();
  readonly #requests = new Map<number, Request>();
  /** The unanswered IDs on this socket, also those for which nothing waits any more. */
  readonly #inFlight = new Set<number>();
  #lastId = 0;
  #requestChars = 0;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Returns a function that cancels the change. */
  change(change: Change): () => void {
    const id = ++this.#lastId;
    this.#changes.set(id, change);
    this.#flush();
    return () => this.#changes.delete(id);
  }

  /** `frame` may throw. */
  request(frame: (id: number) => object, timeoutMs = 30_000): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const id = ++this.#lastId;
      let text: string;
      try {
        text = JSON.stringify(frame(id));
      } catch (error) {
        throw new PosthornError('not sent', `${error}`);
      }
      if (this.#connection.state === 'closed') throw new PosthornError('not sent', 'the client is closed');
      if (this.#requests.size >= REQUESTS_MAX || this.#requestChars >= REQUEST_CHARS_MAX) {
        throw new PosthornError('not sent', 'too many requests are waiting');
      }
      const timer = new Timer();
      const request: Request = {
        text,
        settle: (error, reply) => {
          timer.clear();
          this.#requests.delete(id);
          this.#requestChars -= text.length;
          if (error) reject(error);
          else resolve(reply);
        },
      };
      timer.set(timeoutMs, () => {
        fail(request, `no answer within ${timeoutMs} ms`);
        if (request.isSent && this.#connection.canSend) this.#connection.check();
      });
      this.#requests.set(id, request);
      this.#requestChars += text.length;
      this.#flush();
    });
  }

  /** The node still answers the requests that it has got through earlier sockets. */
  onOpen(): void {
    this.#inFlight.clear();
    this.#flush();
  }

  onAnswer(frame: Frame): void {
    const id = frame.ackId ?? Number(frame.invocationId);
    const change = this.#changes.get(id);
    this.#inFlight.delete(id);
    this.#changes.delete(id);
    change?.onAnswer(frame.error?.name === 'Duplicate' ? undefined : frame.error);
    this.#requests.get(id)?.settle(failureOf(frame), decode(frame));
    this.#flush();
  }

  /** The unsent requests wait for the next connection. */
  onEnded(cause: string): void {
    for (const request of this.#requests.values()) if (request.isSent) fail(request, cause);
    this.#changes.clear();
    this.hasSentData = false;
  }

  failAll(cause: string): void {
    for (const request of this.#requests.values()) fail(request, cause);
  }

  /** Joins go first, so that the client gets the messages that its requests cause. */
  #flush(): void {
    const hasRoom = () => this.#connection.canSend && this.#inFlight.size < IN_FLIGHT_MAX;
    const send = (id: number, text: string) => {
      this.#inFlight.add(id);
      this.#connection.send(text);
    };
    for (const [ackId, change] of this.#changes) {
      if (!hasRoom()) return;
      if (!this.#inFlight.has(ackId)) send(ackId, JSON.stringify({ ...change.frame(), ackId }));
    }
    for (const [id, request] of this.#requests) {
      if (!hasRoom()) return;
      if (!request.isSent) send(id, request.text);
      request.isSent = this.hasSentData = true;
    }
  }
}

function failureOf(frame: Frame): PosthornError | undefined {
  const { error, status } = frame;
  if (status) return new PosthornError('rejected', `the backend has answered with ${status}`, status, decode(frame));
  // A backend that fails or answers too late may have done its work.
  return error && new PosthornError(error.name === 'InternalServerError' ? 'outcome unknown' : 'rejected', error.message, error.name);
}

function fail(request: Request, cause: string): void {
  request.settle(new PosthornError(request.isSent ? 'outcome unknown' : 'not sent', cause));
}
