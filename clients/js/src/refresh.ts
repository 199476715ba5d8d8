// Sends a new token before that of the connection expires.

import { PosthornError } from './api.js';
import type { Connection, Owner } from './connection.js';
import type { Frame } from './frames.js';
import { pauseMs, Timer } from './timer.js';

/** A login library may return its old token until that has expired. */
const INTERVAL_MS_MIN = 1000;

type Tokens = Pick<Owner, 'token' | 'onError'>;

export class Refresh {
  readonly #connection: Connection;
  readonly #tokens: Tokens;
  readonly #patienceMs: number;
  readonly #timer = new Timer();
  /** By the device's date, which goes on while the device sleeps. It can only make a refresh earlier than the timer. */
  #dueAt = Infinity;
  /** Changes with each attempt, so that a late token is ignored. */
  #attempt = 0;
  #failures = 0;

  constructor(connection: Connection, tokens: Tokens, patienceMs: number) {
    this.#connection = connection;
    this.#tokens = tokens;
    this.#patienceMs = patienceMs;
  }

  /** Without a number of seconds, no refresh is needed. */
  plan(expiresIn?: number): void {
    this.#attempt++;
    this.#failures = 0;
    this.#timer.clear();
    this.#dueAt = Infinity;
    if (expiresIn === undefined) return;
    const delayMs = Math.max(expiresIn * (700 + 200 * Math.random()), INTERVAL_MS_MIN);
    this.#dueAt = Date.now() + delayMs;
    this.#timer.set(delayMs, () => this.#refresh());
  }

  /** Catches up after a sleep, and repeats a refresh whose answer was lost with its socket. */
  check(): void {
    if (Date.now() >= this.#dueAt) this.#refresh();
  }

  onFrame({ event, expiresIn, error }: Frame): void {
    if (event === 'tokenRefreshed') this.plan(expiresIn);
    if (event !== 'tokenRejected' || !error) return;
    if (error.name === 'Changed') this.#connection.renew(error.message);
    else this.#onFailed(new PosthornError('rejected', `the new token: ${error.message}`, error.name));
  }

  async #refresh(): Promise<void> {
    const attempt = ++this.#attempt;
    const isCurrent = () => attempt === this.#attempt && this.#connection.canSend;
    this.#dueAt = 0;
    if (!isCurrent()) return;
    this.#timer.set(this.#patienceMs, () => this.#refresh());
    try {
      const token = await this.#tokens.token();
      if (!isCurrent()) return;
      if (token) this.#connection.send(JSON.stringify({ type: 'refreshToken', token }));
      else this.plan();
    } catch (error) {
      if (isCurrent()) this.#onFailed(error);
    }
  }

  #onFailed(error: unknown): void {
    this.#timer.set(pauseMs(this.#failures++), () => this.#refresh());
    this.#tokens.onError(error);
  }
}
