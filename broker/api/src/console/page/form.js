// @ts-check
// Fields for the settings of a draft. Each writes only its own key, and only when the user changes it. So all other settings are preserved.

import { button, h, withCode } from './dom.js';
import { OPTIONAL_MAPS, get, keysOf, set } from './settings.js';

/** @typedef {{ target: HTMLInputElement }} Edit */
/** @typedef {[path: string[], value: unknown]} Setting */

/** Longer lists are filled when they get the focus: 300 routes with their own integrations would have 90,000 options. */
const EAGER_OPTIONS_MAX = 20;

/** @param {string[]} path */
export const idOf = (path) => `field/${path.map(encodeURIComponent).join('/')}`;

/** @type {(label: string, path: string[], control: HTMLElement, hint?: string) => HTMLElement} */
export const labelled = (label, path, control, hint) => {
  control.id = idOf(path);
  return h(
    'div',
    { class: 'field', 'data-key': path.join('.') },
    h('label', { for: control.id }, label),
    control,
    !!hint && h('p', { class: 'hint' }, withCode(hint)),
  );
};

/** @type {(value: string, change: (text: string) => void, properties?: object) => HTMLInputElement} */
export const input = (value, change, properties) =>
  h('input', {
    value,
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    oninput: (/** @type {Edit} */ { target }) => change(target.value),
    ...properties,
  });

/** @param {string} text */
export const asList = (text) =>
  text
    .split(',')
    .map((item) => item.trim())
    .filter(Boolean);

/** @param {string} text If it is no number, the nodes reject it with an error for its field. */
export const asNumber = (text) => (Number.isFinite(Number(text)) ? Number(text) : text);

/** @type {(label: string, checked: boolean, change: (checked: boolean) => void, id?: string) => HTMLElement} */
export const checkbox = (label, checked, change, id) =>
  h(
    'label',
    { class: 'check' },
    h('input', { id, type: 'checkbox', checked, oninput: (/** @type {Edit} */ { target }) => change(target.checked) }),
    label,
  );

/** @type {(title: string, about: string, ...content: unknown[]) => HTMLElement} */
export const step = (title, about, ...content) =>
  h(
    'section',
    { class: 'step', 'aria-label': title },
    h('div', {}, h('h2', {}, title), h('p', { class: 'hint' }, withCode(about))),
    h('div', { class: 'stack' }, content),
  );

export class Form {
  /** @type {Map<string, Setting[]>} */
  #swapped = new Map();
  /** @type {Map<string, string>} The names that are typed but not yet added, by their map. */
  #typed = new Map();

  /**
   * @param {import('./draft.js').Draft} draft
   * @param {() => void} redraw Called after a change that adds or removes fields.
   */
  constructor(draft, redraw) {
    this.draft = draft;
    this.redraw = redraw;
  }

  /** @type {(...path: string[]) => any} */
  get = (...path) => get(this.draft.settings, path);

  /**
   * @param {string[]} path
   * @param {unknown} value
   */
  set(path, value) {
    set(this.draft.settings, path, value);
    const map = path.slice(0, -1);
    if (map.length === 3 && OPTIONAL_MAPS.includes(map[2]) && !keysOf(this.get(...map)).length)
      set(this.draft.settings, map, undefined);
  }

  /**
   * Replaces the settings of one choice with those of another. Choosing the first again restores its settings.
   * @param {{ name: string, paths: string[][] }} from
   * @param {{ name: string, defaults: Setting[] }} to
   */
  swap(from, to) {
    this.#swapped.set(
      from.name,
      from.paths.map((path) => [path, this.get(...path)]),
    );
    for (const path of from.paths) this.set(path, undefined);
    for (const [path, value] of this.#swapped.get(to.name) ?? to.defaults) this.set(path, value);
  }

  /**
   * @param {string} label
   * @param {string[]} path
   * @param {{ hint?: string, placeholder?: string, convert?: (text: string) => unknown, blank?: string }} options `blank` is the value of an empty field.
   */
  text(label, path, { hint, placeholder, convert = String, blank } = {}) {
    const shown = [this.get(...path) ?? []]
      .flat()
      .map((item) => (typeof item === 'string' ? item : JSON.stringify(item)))
      .join(', ');
    return labelled(
      label,
      path,
      input(shown, (text) => this.set(path, text.trim() ? convert(text.trim()) : blank), { placeholder }),
      hint,
    );
  }

  /**
   * A field for several lines. White space is kept.
   * @param {string} label
   * @param {string[]} path
   * @param {string} hint
   */
  lines(label, path, hint) {
    const oninput = (/** @type {Edit} */ { target }) => this.set(path, target.value || undefined);
    const value = this.get(...path) ?? '';
    return labelled(
      label,
      path,
      h(
        'textarea',
        { class: 'code', rows: 5, spellcheck: 'false', oninput },
        typeof value === 'string' ? value : JSON.stringify(value),
      ),
      hint,
    );
  }

  /**
   * A value that is not among the options becomes one.
   * @param {string} label
   * @param {string[]} path
   * @param {{ options: string[][], chosen?: unknown, change?: (value: string) => void }} choice
   */
  select(label, path, { options, chosen = this.get(...path), change = (value) => this.set(path, value || undefined) }) {
    const current = typeof chosen === 'string' ? chosen : '';
    const all = options.some(([value]) => value === current) ? options : [...options, [current, current]];
    const oninput = (/** @type {Edit} */ { target }) => change(target.value);
    const option = (/** @type {string[]} */ [value, text]) => h('option', { value, selected: value === current }, text);
    const control = h(
      'select',
      { oninput },
      all.filter(([value]) => all.length <= EAGER_OPTIONS_MAX || value === current).map(option),
    );
    control.onfocus = () => control.length < all.length && control.replaceChildren(...all.map(option));
    return labelled(label, path, control);
  }

  /**
   * A field and a button that add an entry to a map.
   * @param {string[]} path
   * @param {{ label: string, action: string, placeholder: string, add: (name: string) => void, rule?: { pattern: string, title: string } }} options
   */
  adder(path, { label, action, placeholder, add, rule }) {
    const map = path[path.length - 1];
    const change = (/** @type {string} */ text) => {
      this.#typed.set(map, text);
      name.setCustomValidity(keysOf(this.get(...path)).includes(text.trim()) ? 'This name is already in use.' : '');
    };
    const name = input(this.#typed.get(map) ?? '', change, { placeholder, ...rule });
    change(name.value);
    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      name.focus();
      this.#typed.delete(map);
      if (name.value.trim()) add(name.value.trim());
    };
    return h('form', { class: 'adder', onsubmit }, labelled(label, ['new', map], name), h('button', {}, action));
  }

  /**
   * One entry of a map, with a button that removes it.
   * @param {string} noun
   * @param {string[]} path
   * @param {unknown[]} fields
   * @param {() => void} [onRemove] Removes the settings that only this entry uses.
   */
  entry(noun, path, fields, onRemove) {
    const [map, name] = path.slice(-2);
    const remove = () => {
      onRemove?.();
      this.set(path, undefined);
      this.redraw();
      document.getElementById(idOf(['new', map]))?.focus();
    };
    return h(
      'div',
      { class: `entry ${map}`, role: 'group', 'aria-label': `${noun} ${name}`, 'data-key': path.join('.') },
      h('code', { class: 'name' }, name),
      fields,
      button('Remove', remove, { class: 'quiet' }),
    );
  }
}
