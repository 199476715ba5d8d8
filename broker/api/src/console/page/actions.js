// @ts-check
// The buttons, forms and dialogs that change something.
//
// An action names its target, and is offered only with its permission. It has one effect: clicks
// are ignored while it runs, and a retry after an error has the same idempotency key.

import { act } from './api.js';
import { CallError, codeOf, shown } from './calls.js';
import { button, h, withCode } from './dom.js';
import { lacking, may } from './endpoints.js';
import { describeError } from './problems.js';

/** @import { Permission, StageId } from './endpoints.js' */

/** @typedef {Record<string, string>} Values The fields of a form, by their names. */

/**
 * @template T
 * @typedef {object} Action
 * @property {string} verb The text of the button, such as "Publish".
 * @property {string} target Follows the verb, as in "to everyone in chat / prod".
 * @property {Permission[]} needs One of these permissions is enough.
 * @property {StageId} [stage] The stage for which the permission is needed.
 * @property {(values: Values) => Question | Promise<Question>} [question] Makes the action ask first.
 * @property {(values: Values, idempotencyKey: string) => Promise<T>} perform
 * @property {(result: T, values: Values) => unknown} [onDone]
 */

/** @typedef {{ title?: string, content: unknown[] }} Question The default title is the verb with its target. */

/** The IDs of the buttons whose task runs. A button can be drawn again meanwhile. */
const busyIds = new Set();

/** `crypto.randomUUID` is only offered to pages on localhost or with TLS. */
const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join('-');

/**
 * The second click of a double click must neither repeat an action nor confirm its dialog.
 * @param {MouseEvent} event
 */
function ignoreSecondClick(event) {
  if (event.detail > 1) event.preventDefault();
}

/**
 * A handler that ignores events while its task runs. A disabled button would lose the focus.
 * @type {(task: () => unknown) => (event: Event) => Promise<void>}
 */
export const oneAtATime = (task) => async (event) => {
  event.preventDefault();
  const element = /** @type {HTMLElement} */ (event.currentTarget);
  const id = element.id || element;
  if (busyIds.has(id) || (event instanceof MouseEvent && event.detail > 1)) return;
  busyIds.add(id);
  element.ariaBusy = 'true';
  await act(task);
  element.ariaBusy = null;
  busyIds.delete(id);
  // A dialog cannot return the focus to a button that was replaced. It keeps it for a moment after closing.
  if (element.id && document.activeElement?.matches('body, dialog:not([open]) *'))
    document.getElementById(element.id)?.focus();
};

/**
 * False without the permission.
 * @template T
 * @param {Action<T>} action
 * @param {object} [properties] Of the button.
 * @returns {HTMLElement | false}
 */
export function actionButton(action, properties) {
  if (!may(action.needs, action.stage)) return false;
  const name = `${action.verb} ${action.target}`;
  const onclick = async () => {
    const done = await run(action, {}, newKey());
    if (done) await action.onDone?.(done.result, {});
  };
  return button(action.verb, oneAtATime(onclick), { id: name, 'aria-label': name, ...properties });
}

/**
 * A form that is emptied after a success. Without the permission, it is a note that names it.
 * @template T
 * @param {Action<T>} action
 * @param {unknown[]} fields
 * @param {object} [properties] Of the button.
 * @returns {HTMLElement}
 */
export function actionForm(action, fields, properties) {
  if (!may(action.needs, action.stage)) return lacking(action.verb, action.needs, action.stage);
  /** @type {{ json: string, key: string } | undefined} The last input, until it has succeeded. */
  let intention;
  const onsubmit = oneAtATime(async () => {
    const values = valuesOf(form);
    const json = JSON.stringify(values);
    if (intention?.json !== json) intention = { json, key: newKey() };
    const done = await run(action, values, intention.key);
    if (!done) return;
    intention = undefined;
    // The user may have begun the next input.
    if (JSON.stringify(valuesOf(form)) === json) clearTexts(form);
    // The next input need not wait for what follows, such as a reload.
    act(() => action.onDone?.(done.result, values));
  });
  const form = h(
    'form',
    { class: 'row', 'aria-label': `${action.verb} ${action.target}`, onsubmit },
    fields,
    h('button', { class: 'main', onclick: ignoreSecondClick, ...properties }, action.verb),
  );
  return form;
}

/**
 * Shows a dialog. Returns the result of `submit`, or undefined if the user cancels.
 *
 * After an error, the user can try again with the same idempotency key. The error is thrown if
 * someone else has changed the API, or if the user cancels although it may have taken effect.
 * @template T
 * @param {{ title: string, action: string, content: unknown[], submit: (values: Values, idempotencyKey: string) => Promise<T> }} question
 * @returns {Promise<T | undefined>}
 */
export function ask({ title, action, content, submit }) {
  return new Promise((resolve, reject) => {
    const key = newKey();
    let isBusy = false;
    /** @type {CallError | undefined} */
    let uncertainty;
    const status = h('p', { role: 'status' });
    const onsubmit = async (/** @type {Event} */ event) => {
      event.preventDefault();
      if (isBusy) return;
      isBusy = true;
      status.replaceChildren('Waiting for the nodes…');
      try {
        resolve(await submit(valuesOf(form), key));
        dialog.close();
      } catch (error) {
        if (error instanceof CallError && error.mayHaveEffect) uncertainty = error;
        status.replaceChildren(h('span', { class: 'bad' }, withCode(describeError(error))));
        if (codeOf(error) === 'Aborted' || !dialog.open) {
          reject(error);
          dialog.close();
        }
      }
      isBusy = false;
    };
    // Closing the dialog does not stop a call, so the caller still gets its result.
    const onclose = () => {
      dialog.remove();
      if (isBusy) return;
      if (uncertainty) reject(uncertainty);
      else resolve(undefined);
    };
    const form = h(
      'form',
      { class: 'stack', onsubmit },
      h('h2', { tabindex: -1 }, title),
      content,
      status,
      h(
        'div',
        { class: 'row end' },
        button('Cancel', (/** @type {MouseEvent} */ { detail }) => detail > 1 || dialog.close()),
        h('button', { class: 'main', onclick: ignoreSecondClick }, action),
      ),
    );
    const dialog = h('dialog', { 'aria-label': title, onclose }, form);
    shown.signal.addEventListener('abort', () => dialog.close());
    document.body.append(dialog);
    dialog.showModal();
  });
}

/**
 * Asks if the action has a question, and performs it. Returns undefined if the user cancels.
 * @template T
 * @param {Action<T>} action
 * @param {Values} values
 * @param {string} key
 */
async function run({ verb, target, question, perform }, values, key) {
  const submit = async () => ({ result: await perform(values, key) });
  if (!question) return submit();
  return ask({ title: `${verb} ${target}`, ...(await question(values)), action: verb, submit });
}

/**
 * @param {HTMLFormElement} form
 * @returns {Values}
 */
const valuesOf = (form) => Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value)]));

/**
 * Unlike `reset`, this keeps the choices, such as the stage.
 * @param {HTMLFormElement} form
 */
function clearTexts(form) {
  for (const input of form.querySelectorAll('input')) input.value = '';
}
