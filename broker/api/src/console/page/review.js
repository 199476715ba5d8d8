// @ts-check
// Shows what a deployment would change, and makes exactly that change if the user confirms it.

import { call, shown } from './api.js';
import { button, field, h, plural, sentence, withCode } from './dom.js';
import { withinApi } from './faults.js';
import { keysOf, parse } from './settings.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */

const DIFFERENCES_MAX = 500;

/**
 * Shows a dialog. Returns the result of `submit`, or undefined if the user cancels.
 * After an error, the user can try again, unless someone else has changed the API.
 * @template T
 * @param {{ title: string, action: string, content: unknown[], submit: (values: Answer) => Promise<T> }} question
 * @returns {Promise<T | undefined>}
 */
export const ask = ({ title, action, content, submit }) => new Promise((resolve, reject) => {
  let isBusy = false;
  const status = h('p', { role: 'status' });
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    status.replaceChildren('Waiting for all nodes…');
    try {
      resolve(await submit(Object.fromEntries(new FormData(form))));
      dialog.close();
    } catch (/** @type {any} */ error) {
      status.replaceChildren(h('span', { class: 'bad' }, sentence(error.message)));
      if (error.code === 'Aborted' || !dialog.open) {
        reject(error);
        dialog.close();
      }
    }
    isBusy = false;
  };
  // Closing the dialog does not stop a call, so the caller still gets its result.
  const onclose = () => {
    dialog.remove();
    if (!isBusy) resolve(undefined);
  };
  const form = h('form', { class: 'stack', onsubmit }, h('h2', { tabindex: -1 }, title), content, status,
    h('div', { class: 'row end' }, button('Cancel', () => dialog.close()), h('button', { class: 'main' }, action)));
  const dialog = h('dialog', { 'aria-label': title, onclose }, form);
  shown.signal.addEventListener('abort', () => dialog.close());
  document.body.append(dialog);
  dialog.showModal();
});

/** @type {(value: any, path: string[]) => string[]} */
const outline = (value, path) => (keysOf(value).length
  ? keysOf(value).flatMap((key) => outline(value[key], [...path, key]))
  : [`${path.join('.')}${path.length ? ': ' : ''}${JSON.stringify(value)}`]);

/** @param {string} json Long values are cut, and then shown as they are. */
function outlined(json) {
  try {
    return outline(parse(json), []).join('\n');
  } catch {
    return json;
  }
}

/** @param {Answer[]} differences */
function differenceList(differences) {
  if (!differences.length) return h('p', {}, 'The stage already has these settings.');
  const item = (/** @type {Answer} */ { key, before, after }) => h('li', {}, h('span', {}, key),
    h('div', {}, !!before && h('del', {}, outlined(before)), !!after && h('ins', {}, outlined(after))));
  return [
    h('ul', { class: 'differences code', tabindex: 0, 'aria-label': 'Differences' }, differences.map(item)),
    differences.length >= DIFFERENCES_MAX && h('p', { class: 'notice' }, `These are only the first ${DIFFERENCES_MAX} differences.`),
  ];
}

/**
 * Returns a sentence about the result, or undefined if the user cancels. Throws the errors of the dry run.
 * @param {Answer} request For `Deploy`, with one stage.
 * @param {{ title: string, action: string, remark?: string, note?: string }} words
 */
export async function review(request, { title, action, remark = '', note }) {
  const { revision, nodes, differences, warnings, needsForce } = await call('DeploymentService/Deploy', { ...request, dryRun: true });
  // All attempts share the ID, so that one after a lost answer changes nothing.
  const requestId = crypto.getRandomValues(new Uint32Array(4)).join('-');
  const content = [
    h('p', { class: 'faint' }, `Checked by ${plural(nodes, 'node')}. Clients stay connected. ${remark}`),
    differenceList(differences),
    warnings.map((/** @type {string} */ line) => h('p', { class: 'notice' }, h('b', {}, 'Warning: '), withCode(withinApi(request.apiId, line)))),
    needsForce.length > 0 && h('div', { class: 'notice danger' }, needsForce.map((/** @type {string} */ line) => h('p', {}, withCode(sentence(line)))),
      h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'force', required: true }), `${action} anyway`)),
    field('Note for the history (optional)', 'note', { value: note, maxlength: 256, autocomplete: 'off' }),
  ];
  const submit = async (/** @type {Answer} */ { note, force }) => {
    const done = await call('DeploymentService/Deploy', { ...request, expectedRevision: revision, requestId, note, force: !!force });
    return `Deployment ${done.deployment} is live in ${request.stages[0]} at ${plural(done.nodes, 'node')}.`;
  };
  return ask({ title, action, content, submit });
}
