// The joins and leaves that have no final answer yet.
//
// Those that have failed share one pause, and only one is tried after each. So hundreds cannot flood a backend that is in trouble.

import { PosthornError } from './api.js';
import { type Frame, isTemporary, type Outgoing, type Sender } from './frames.js';
import { pauseMs, Timer } from './timer.js';

/** The application is told after this many pauses in a row. */
const SILENT_PAUSES_MAX = 5;

export interface Change {
  /** Is called each time the frame is sent. */
  frame(): object;
  onAnswer(error: Frame['error']): void;
}

interface Waiting extends Change {
  id: number;
  failures: number;
}

export class Changes {
  readonly #sender: Sender;
  readonly #onError: (error: unknown) => void;
  readonly #waiting = new Map<number, Waiting>();
  readonly #pause = new Timer();
  #pauses = 0;
  #isPaused = false;

  constructor(sender: Sender, onError: (error: unknown) => void) {
    this.#sender = sender;
    this.#onError = onError;
  }

  /** Returns a function that cancels the change. */
  add(change: Change): () => void {
    const waiting = { ...change, id: this.#sender.nextId(), failures: 0 };
    this.#waiting.set(waiting.id, waiting);
    this.#sender.flush();
    return () => this.#waiting.delete(waiting.id);
  }

  /** Prefers the newest of those with the fewest failures, so that hopeless ones do not hold it up. */
  take(inFlight: ReadonlyMap<number, unknown>): Outgoing | undefined {
    let next: Waiting | undefined;
    for (const change of this.#waiting.values()) {
      if (!inFlight.has(change.id) && change.failures <= (next?.failures ?? Infinity)) next = change;
      if (next?.failures === 0) break;
    }
    if (!next || (next.failures && this.#isPaused)) return undefined;
    if (next.failures && this.#pauses) this.#beginPause();
    return { id: next.id, text: JSON.stringify({ ...next.frame(), ackId: next.id }) };
  }

  onAnswer(id: number, error: Frame['error']): void {
    const change = this.#waiting.get(id);
    if (!change) return;
    this.#waiting.delete(id);
    if (!error || !isTemporary(error.name)) {
      if (change.failures) this.#endPauses();
      return change.onAnswer(error);
    }
    const isReported = change.failures && this.#pauses === SILENT_PAUSES_MAX;
    change.failures++;
    change.id = this.#sender.nextId();
    this.#waiting.set(change.id, change);
    if (!this.#pauses) this.#beginPause();
    if (isReported) this.#onError(new PosthornError('rejected', `joins keep failing, and are repeated: ${error.message}`, error.name));
  }

  clear(): void {
    this.#waiting.clear();
    this.#endPauses();
  }

  #beginPause(): void {
    this.#isPaused = true;
    this.#pause.set(pauseMs(this.#pauses++), () => {
      this.#isPaused = false;
      if (!this.#waiting.size) this.#pauses = 0;
      this.#sender.flush();
    });
  }

  #endPauses(): void {
    this.#pause.clear();
    this.#isPaused = false;
    this.#pauses = 0;
  }
}
