// Runs the tasks that call the API, and shows their errors.

import { LateError, leaveView, shown } from './calls.js';
import { clearProblem, showProblem } from './problems.js';

const REFRESH_MS = 2000;
/** The user's actions share one place among the errors. */
const USER = Symbol('user');

export function begin() {
  leaveView();
  clearProblem();
}

/** Does what the user asked for, and shows its error. After the view has changed, only a failed change is shown. */
export async function act(task) {
  const { signal } = shown;
  clearProblem(USER);
  try {
    await task();
  } catch (error) {
    if (!signal.aborted || error instanceof LateError) showProblem(USER, error);
  }
}

/** Repeats a task until the signal is aborted. While it fails, the view is marked as outdated. */
export async function repeat(task, { signal } = shown, pauseMs = REFRESH_MS) {
  const key = Symbol('repetition');
  signal.addEventListener('abort', () => clearProblem(key));
  let succeededAtMs;
  while (!signal.aborted) {
    try {
      await task();
      succeededAtMs = Date.now();
      clearProblem(key);
    } catch (error) {
      if (!signal.aborted) showProblem(key, error, succeededAtMs);
    }
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
  }
}

export const onSubmit = (task) => (event) => {
  event.preventDefault();
  act(() => task(Object.fromEntries(new FormData(event.target)), event.target));
};
