// @ts-check
// Shows errors in the bar at the top of the page, and marks a view whose data is no longer current.

import { CallError, LateError, codeOf } from './calls.js';
import { clock, h, sentence, withCode } from './dom.js';

/** @type {Record<string, string>} The labels of the forms, by the API's name for the field. */
const LABELS = {
  connection_id: 'connection ID',
  source_ip: 'address',
  user_id: 'user',
  node_id: 'node',
  api_id: 'API',
};

/**
 * The error of each task that has failed. `staleSinceMs` is the time of the task's last success.
 * @type {Map<unknown, { text: string, isSilent: boolean, staleSinceMs?: number }>}
 */
const problems = new Map();

/**
 * Returns an error as sentences for the user. They have code in backticks.
 * @param {unknown} error
 * @returns {string}
 */
export function describeError(error) {
  if (error instanceof LateError) return `${sentence(error.message)} ${describeError(error.cause)}`;
  const message = error instanceof Error ? error.message : String(error);
  const text = sentence(
    message.replace(/^(?:audience\.)?(\w+)(?=: )/, (_, name) => LABELS[name] ?? name.replaceAll('_', ' ')),
  );
  return error instanceof CallError && error.mayHaveEffect ? `${text} Your request may have taken effect.` : text;
}

/** @type {(task: unknown, error: unknown, staleSinceMs?: number) => void} */
export const showProblem = (task, error, staleSinceMs) => {
  problems.set(task, { text: describeError(error), isSilent: codeOf(error) === 'NoResponse', staleSinceMs });
  draw();
};

/**
 * Removes the error of one task, or else all errors.
 * @param {unknown} [task]
 */
export function clearProblem(task) {
  if (task === undefined) problems.clear();
  else problems.delete(task);
  draw();
}

function draw() {
  const texts = new Set([...problems.values()].map(({ text }) => text));
  const times = [...problems.values()].flatMap(({ staleSinceMs }) => staleSinceMs ?? []);
  const content = h(
    'div',
    {},
    withCode([...texts].join('\n')),
    times.length > 0 && [' No update since ', clock(Math.min(...times)), '.'],
  );
  const bar = /** @type {HTMLElement} */ (document.getElementById('problem'));
  // Screen readers announce each replacement.
  if (bar.textContent !== content.textContent) bar.replaceChildren(...content.childNodes);
  bar.hidden = !texts.size;
  const isSilent = [...problems.values()].some((problem) => problem.isSilent);
  document.getElementById('view')?.classList.toggle('is-stale', isSilent && times.length > 0);
}
