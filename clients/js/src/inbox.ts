// With the option `retryHandlers`: the messages and resets of one topic that the application has not handled yet.
//
// Invariants:
//
// * Only the oldest entry is being handled. It stays until its handler has succeeded.
// * A full inbox replaces its waiting entries with a reset.

import { pauseMs, Timer } from './timer.js';

const ENTRIES_MAX = 10_000;

export interface Entry {
  handle(isDropped: () => boolean): Promise<void>;
  /** Where the next process continues until the entry is handled. */
  before?: { position?: string };
  /** Set if a backend waits for the message. */
  release?(): void;
}

export interface InboxOwner {
  onHandled(): void;
  onError(error: unknown): void;
  isClosed(): boolean;
}

export class Inbox {
  readonly #owner: InboxOwner;
  #entries: Entry[] = [];
  readonly #timer = new Timer();

  constructor(owner: InboxOwner) {
    this.#owner = owner;
  }

  get before(): Entry['before'] {
    return this.#entries.find((entry) => entry.before)?.before;
  }

  /** `createReset` returns the handler of the reset for a full inbox. */
  add(entry: Entry, createReset: () => Entry['handle']): void {
    if (this.#entries.length > ENTRIES_MAX) {
      const before = this.#entries.splice(1).find((dropped) => dropped.before)?.before;
      this.#entries.push({ handle: createReset(), before });
    }
    if (this.#entries.push(entry) === 1) this.#drain(0);
  }

  forgetPositions(): void {
    for (const entry of this.#entries) entry.before = undefined;
  }

  /** A handler that is running may finish, but nothing waits for it. */
  clear(): void {
    this.#entries = [];
    this.#timer.clear();
  }

  onClosed(): void {
    this.#timer.clear();
  }

  async #drain(failures: number): Promise<void> {
    const entries = this.#entries;
    const isDropped = () => entries !== this.#entries;
    try {
      while (this.#entries[0]) {
        await this.#entries[0].handle(isDropped);
        if (isDropped()) return;
        this.#entries.shift()?.release?.();
        this.#owner.onHandled();
        failures = 0;
      }
    } catch (error) {
      this.#owner.onError(error);
      if (!isDropped() && !this.#owner.isClosed()) this.#timer.set(pauseMs(failures), () => this.#drain(failures + 1));
    }
  }
}
