// Compares the records of two binaries, and applies the list of corrected results.
//
// An entry of that list looks like this. `*` in a step stands for any text. With `now`, the entry excuses a step only if its new
// result has these members. Each of its `steps` must excuse a difference.
//
//   { "sentence": "A null list is empty.", "steps": ["calls/json/*/groups=null"], "now": { "answer": { "status": 200 } } }

const { isDeepStrictEqual } = require('node:util');

/** Random values. Where one record repeats such a value within a step, the other must repeat its own. */
const ID = new RegExp(
  [
    /eyJ[\w-]+\.[\w-]+\.[\w-]+/, // A JSON Web Token.
    /[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}/, // A UUID.
    /Root=1-[0-9a-f]{8}-[0-9a-f]{24}/, // A trace.
    /(?<![\w-])[0-9a-f]{32}-\d+(?![\w-])/, // The revision of a deployed API.
    /(?<![\w-])[\w-]{21}[AQgw](?![\w=-])/, // A connection or a history.
    /(?<![\w-])[\w-]{15}=(?![\w=])/, // A request or a message.
    /(?<![\w+/])[\w+/]{22}==/, // The key of a handshake.
  ].map(({ source }) => source).join('|'),
  'g',
);
const ADDRESS = /127\.0\.0\.1(:|%3A)\d+/g;
/** Members that have a time, or a value that is derived from a random one. Only their type and emptiness are compared. */
const VARYING = new RegExp(
  `^(${[
    '(connected|lastActive|requested|first)?_?at(_?ms)?|last_active_at(_ms)?|requestTime(Epoch)?|ce-time|webhook-timestamp|iat|nbf|exp',
    'expiresIn|duration_?ms|latency_?us|integrationLatency|retry-after|grpc-timeout|etag',
    'sec-websocket-accept|ce-signature|webhook-signature|reconnectionToken|nextPageToken|epoch|made_?at_?s',
  ].join('|')})$`,
  'i',
);
/** A payload or an error is a result. It is no addition if one appears, or gains a member. */
const RESULTS = ['data', 'error'];
const SHOWN_CHARACTERS_MAX = 200;

/** Compares the two results of one step. */
class Comparison {
  differences = [];
  additions = [];
  #nowByBefore = new Map();
  #beforeByNow = new Map();

  walk(before, now, path) {
    if (isObject(before) && isObject(now)) this.#walkObjects(before, now, path);
    else if (Array.isArray(before) && Array.isArray(now)) {
      const length = Math.max(before.length, now.length);
      for (let index = 0; index < length; index++) this.walk(before[index], now[index], [...path, index]);
    } else if (!this.#isSame(before, now, path.at(-1))) this.#differ(before, now, path);
  }

  #walkObjects(before, now, path) {
    const isResult = path.includes('data') && !('notice' in before);
    for (const name of Object.keys(before)) this.walk(before[name], now[name], [...path, name]);
    for (const name of Object.keys(now).filter((name) => !Object.hasOwn(before, name))) {
      if (isResult || RESULTS.includes(name)) this.#differ(undefined, now[name], [...path, name]);
      else this.additions.push([...path.filter((part) => typeof part === 'string').slice(-1), name].join('.'));
    }
  }

  #isSame(before, now, name) {
    if (typeof before !== typeof now) return false;
    if (typeof before !== 'object' && VARYING.test(name)) return (before === '') === (now === '');
    if (typeof before !== 'string') return before === now;
    if (masked(before) !== masked(now)) return false;
    const ids = now.match(ID);
    return (before.match(ID) ?? []).every((id, index) => this.#pair(id, ids[index]));
  }

  #pair(before, now) {
    if (!this.#nowByBefore.has(before) && !this.#beforeByNow.has(now)) {
      this.#nowByBefore.set(before, now);
      this.#beforeByNow.set(now, before);
    }
    return this.#nowByBefore.get(before) === now;
  }

  #differ(before, now, path) {
    this.differences.push(`${path.join('.')}: ${shown(before)} is now ${shown(now)}`);
  }
}

function compare(before, now, corrected) {
  const differences = {};
  const additions = new Set(before.lacking);
  const excuses = corrected.flatMap((entry) => entry.steps.map((pattern) => ({ pattern, now: entry.now ?? {}, uses: 0 })));
  for (const [step, result] of Object.entries(before.steps)) {
    const comparison = new Comparison();
    comparison.walk(result, now.steps[step], []);
    for (const addition of comparison.additions) additions.add(addition);
    if (comparison.differences.length === 0) continue;
    const fitting = excuses.filter((excuse) => matches(excuse.pattern, step) && contains(now.steps[step], excuse.now));
    for (const excuse of fitting) excuse.uses += 1;
    if (fitting.length === 0) differences[step] = comparison.differences;
  }
  const unfinished = (record, side) => Object.entries(record.unfinished).map(([step, error]) => `${step}, ${side} binary: ${error}`);
  return {
    steps: Object.keys(before.steps).length,
    additions: [...additions].sort(),
    differences,
    unfinished: [...unfinished(before, 'old'), ...unfinished(now, 'new')],
    unused: excuses.filter(({ uses }) => uses === 0).map(({ pattern }) => pattern),
  };
}

function matches(pattern, step) {
  const parts = pattern.split('*').map((part) => part.replace(/[^\w]/g, '\\$&'));
  return new RegExp(`^${parts.join('.*')}$`).test(step);
}

function contains(whole, part) {
  if (Array.isArray(part) && whole?.length !== part.length) return false;
  if (typeof part !== 'object' || part === null) return isDeepStrictEqual(whole, part);
  return whole !== undefined && whole !== null && Object.entries(part).every(([name, value]) => contains(whole[name], value));
}

function isObject(value) {
  return typeof value === 'object' && value !== null && !Array.isArray(value);
}

function masked(text) {
  return text.replace(ID, '<id>').replace(ADDRESS, '<address>');
}

function shown(value) {
  const text = JSON.stringify(value) ?? 'absent';
  return text.length > SHOWN_CHARACTERS_MAX ? `${text.slice(0, SHOWN_CHARACTERS_MAX)}…` : text;
}

module.exports = { compare };
