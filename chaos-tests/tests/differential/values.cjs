// Ordinary and odd values for steps, and how bodies are recorded.

const { isUtf8 } = require('node:buffer');
const { createHash } = require('node:crypto');

/** Random choices that depend only on a seed. */
class Chance {
  #state;

  constructor(seed) {
    this.#state = seed;
  }

  below(limit) {
    this.#state = createHash('sha256').update(this.#state).digest();
    return this.#state.readUInt32BE() % limit;
  }

  pick(items) {
    return items[this.below(items.length)];
  }

  word() {
    return Array.from({ length: 8 }, () => this.pick('abcdefghijklmnopqrstuvwxyz')).join('');
  }
}

const TEXTS = { empty: '', unknown: 'unknown', spaces: ' a, b ', control: 'a\n\0b', 'non-ascii': 'Аня é😀', huge: 'x'.repeat(2000) };
const NUMBERS = { zero: 0, small: 60, negative: -1, huge: 2 ** 31 - 1 };
const LISTS = { empty: [], 'empty-item': [''], twice: ['a', 'a'], 'non-ascii': ['Аня'], huge: Array.from({ length: 1001 }, (_, n) => `n${n}`) };
/** One value of each type of JSON. */
const TYPES = { null: null, true: true, false: false, number: 7, fraction: 1.5, text: 'text', list: ['a', 7, null], object: { a: 1 } };

/** The odd values for a field that normally has this value. All have its type. */
function oddValues(ordinary) {
  if (Array.isArray(ordinary)) return LISTS;
  return { string: TEXTS, number: NUMBERS, boolean: { true: true, false: false }, object: { empty: {} } }[typeof ordinary];
}

/** Like `oddValues`, with other types, too. */
function oddJson(ordinary) {
  const { text, number } = TYPES;
  return { absent: undefined, null: null, 'wrong-type': typeof ordinary === 'string' ? number : text, ...oddValues(ordinary) };
}

/** A copy of `object` with another value at a path such as `audience.group`. */
function withField(object, path, value) {
  const [name, ...rest] = path.split('.');
  const member = rest.length > 0 ? withField(object?.[name], rest.join('.'), value) : value;
  return Array.isArray(object) ? object.with(Number(name), member) : { ...object, [name]: member };
}

const typed = (type, body) => ({ headers: type ? { 'content-type': type } : {}, body });
const named = (type, body) => ({ headers: { 'content-type': 'text/plain', 'posthorn-data-type': type }, body });
const TEXT_BODIES = { empty: '', word: 'é😀', number: '1.10', false: 'false', null: 'null', string: '"a"', object: '{"a": 1}', broken: '{"a":' };
const MEDIA_TYPES = [null, 'text/plain', 'text/html', 'application/json', 'application/problem+json', 'application/octet-stream', 'image/png'];

/** Bodies with their headers, for calls and for replies. */
const CONTENTS = {
  ...Object.fromEntries(
    MEDIA_TYPES.flatMap((type) => Object.entries(TEXT_BODIES).map(([name, body]) => [`${type ?? 'no-type'}/${name}`, typed(type, body)])),
  ),
  'charset/utf-8': typed('text/plain; charset="UTF-8"', 'é'),
  'charset/latin-1': typed('text/plain; charset=iso-8859-1', Buffer.from('é', 'latin1')),
  'charset/wrong': typed('text/plain; charset=iso-8859-1', 'é'),
  'charset/utf-16': typed('application/json; charset=utf-16le', Buffer.from('"é"', 'utf16le')),
  'charset/unknown': typed('text/plain; charset=unknown', 'é'),
  'bytes/as-text': typed('text/plain', Buffer.from([0xff, 0, 1])),
  'bytes/as-bytes': typed('application/octet-stream', Buffer.from([0xff, 0, 1])),
  'bytes/byte-order-mark': typed('application/json', '\ufeff{"a":1}'),
  'upper-case': typed('APPLICATION/JSON', '[1]'),
  form: typed('application/x-www-form-urlencoded', 'a=1'),
  huge: typed('text/plain', 'x'.repeat(131073)),
};

/** These need a release that knows the header `Posthorn-Data-Type`. */
const NAMED_CONTENTS = Object.fromEntries(
  ['text', 'json', 'binary', 'unknown', ''].flatMap((type) =>
    ['number', 'null', 'broken'].map((name) => [`named-${type}/${name}`, named(type, TEXT_BODIES[name])]),
  ),
);

/** Parses JSON, or returns the text. A number that JavaScript would write in another way, such as 1.10, keeps its digits. */
function parse(text) {
  const keepDigits = (token) => (token.startsWith('"') || String(Number(token)) === token ? token : `"<number ${token}>"`);
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  return JSON.parse(text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g, keepDigits));
}

function bodyOf(bytes) {
  if (!isUtf8(bytes)) return `<bytes ${bytes.toString('hex')}>`;
  const text = String(bytes);
  return /^[{[]/.test(text) ? parse(text) : text;
}

module.exports = { CONTENTS, Chance, LISTS, NAMED_CONTENTS, TEXTS, TYPES, bodyOf, oddJson, oddValues, parse, withField };
