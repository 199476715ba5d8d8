// Creates elements, and writes numbers and times. It needs no library, so there is nothing to build or update.

const LINES_MAX = 500;

/** Creates an element. Texts never become HTML. */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== undefined && child !== false));
  return element;
}

export function svg(tag, properties, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(properties)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Replaces what is shown, unless the user selects text in it, and returns whether it did. Elements with the same ID or link keep the focus. */
export function redraw(parent, ...children) {
  const selection = getSelection();
  if (!selection.isCollapsed && parent.contains(selection.anchorNode)) return false;
  replaceKeepingFocus(parent, children.flat(Infinity).filter(Boolean));
  return true;
}

export function replaceKeepingFocus(parent, children) {
  const focused = document.activeElement;
  const key = parent.contains(focused) && (focused.id || focused.href);
  const alike = () => [...parent.querySelectorAll('[id], [href]')].filter(({ id, href }) => (id || href) === key);
  const place = key ? alike().indexOf(focused) : -1;
  // If the element is gone, the link in its position gets the focus. A button never does, because it would act on something else.
  const links = () => [...parent.querySelectorAll('a[href], summary')].filter((link) => link.checkVisibility());
  const position = key ? links().filter((link) => focused.compareDocumentPosition(link) & Node.DOCUMENT_POSITION_PRECEDING).length : 0;
  parent.replaceChildren(...children);
  if (place < 0) return;
  const successor = alike()[place] ?? alike()[0] ?? links().slice(0, position + 1).at(-1);
  successor?.focus({ preventScroll: true });
}

/** A panel follows its list, so the Tab key would have to pass every row to reach it. */
export function focusPanel(panel) {
  const title = panel.querySelector('h2');
  title?.setAttribute('tabindex', -1);
  title?.focus({ preventScroll: true });
}

/**
 * Returns a function that draws a list of parts into `parent`. It replaces only the parts that look different, so that it disturbs no click.
 * A new `version` replaces all parts, because their handlers may hold old data.
 */
export function partsOf(parent) {
  const drawn = [];
  return (version, parts) => parts.forEach((content, place) => {
    const part = parent.children[place] ?? parent.appendChild(h('div', { class: 'part' }));
    const built = h('div', {}, content);
    const look = `${version} ${built.innerHTML}`;
    if (look !== drawn[place] && redraw(part, [...built.childNodes])) drawn[place] = look;
  });
}

/** Shows the parts of a text that are in backticks as code. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? h('code', {}, part) : part));

/** The title of a view below APIs. */
export const heading = (text) => h('h1', { class: 'below' }, h('a', { href: '#apis' }, 'All APIs'), text);

export const count = (number) => number.toLocaleString('en');
export const perSecond = (rate) => (rate < 10 ? rate.toFixed(1) : count(Math.round(rate)));
export const milliseconds = (ms) => `${perSecond(ms)} ms`;
export const plural = (number, word) => `${count(number)} ${word}${number === 1 ? '' : 's'}`;
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? '' : '.'}`;

export function duration(ms) {
  const units = [['d', 86400], ['h', 3600], ['min', 60], ['s', 1]];
  const [unit, seconds] = units.find(([, seconds]) => ms / 1000 >= seconds) ?? units.at(-1);
  return `${Math.max(Math.floor(ms / 1000 / seconds), 0)} ${unit}`;
}

export function size(bytes) {
  const [unit, factor] = [['MiB', 1024 ** 2], ['KiB', 1024]].find(([, factor]) => bytes >= 10 * factor) ?? ['B', 1];
  return `${count(Math.round(bytes / factor))} ${unit}`;
}

/** The address of a view. Empty parameters are omitted. */
export const addressOf = (view, parameters) => `#${view}?${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value))}`;

export const ago = (ms) => `${duration(Date.now() - ms)} ago`;

/** The time of day, and the date unless it is today. */
export function clock(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  const text = `${isToday ? '' : `${date.toLocaleDateString('en-CA')} `}${date.toTimeString().slice(0, 8)}`;
  return h('time', { datetime: date.toISOString(), title: date.toLocaleString() }, text);
}

export const field = (label, name, properties = {}) => h('label', { class: properties.class }, label, h('input', { name, ...properties, class: undefined }));

export const select = (label, name, options, { chosen, ...properties } = {}) => h('label', {}, label,
  h('select', { name, ...properties }, options.map(([value, text]) => h('option', { value, selected: value === chosen }, text))));

export const button = (text, act, properties = {}) => h('button', { type: 'button', onclick: act, ...properties }, text);

/** On a phone, each row is a card, and each cell shows the name of its column. */
export function table(names, rows, empty) {
  for (const row of rows) {
    for (const [place, name] of names.entries()) {
      const cell = row.children[place];
      cell.dataset.name = name;
      cell.toggleAttribute('data-is-blank', cell.textContent === '–');
    }
  }
  return h('div', { class: 'table' }, rows.length
    ? h('table', {}, h('thead', {}, h('tr', {}, names.map((name) => h('th', {}, name)))), h('tbody', {}, rows))
    : h('p', { class: 'empty' }, empty));
}

export const cells = (...values) => h('tr', {}, values.map((value) => h('td', {}, value)));

/** Names and values. Those without a value are omitted. */
export const facts = (values) => h('dl', {}, Object.entries(values).filter(([, value]) => value !== undefined && value !== '')
  .map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));

/** A list of events, and a function that adds one. `about` follows its name, and `text` has its own lines. */
export function log() {
  const list = h('ol', { class: 'log', 'aria-live': 'polite', tabindex: 0, 'aria-label': 'Messages' });
  const add = (time, what, { about = '', text = '' }, kind = '') => {
    const isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
    list.append(h('li', { class: kind }, clock(time), h('span', { class: 'what' }, [what, about].filter(Boolean).join(' · ')), h('pre', {}, text)));
    if (list.childElementCount > LINES_MAX) list.firstElementChild.remove();
    if (isAtEnd) list.scrollTop = list.scrollHeight;
  };
  return { list, add };
}
