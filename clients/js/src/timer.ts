// Timers, and the pauses between attempts.

/** `setTimeout` fires at once after a longer delay. */
const DELAY_MS_MAX = 2 ** 31 - 1;
const PAUSE_MS_FIRST = 500;
const PAUSE_MS_MAX = 10_000;

/** Random, because all clients of a failed node notice it at the same moment. */
export const pauseMs = (failures: number): number =>
  Math.min(PAUSE_MS_FIRST * 2 ** failures, PAUSE_MS_MAX) * (0.25 + 0.75 * Math.random());

/** Has at most one action waiting. */
export class Timer {
  #handle?: ReturnType<typeof setTimeout>;

  set(delayMs: number, action: () => void): void {
    this.clear();
    this.#handle = setTimeout(action, Math.min(delayMs, DELAY_MS_MAX));
  }

  clear(): void {
    clearTimeout(this.#handle);
  }
}
