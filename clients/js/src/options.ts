// Finds the options that have no effect, although the application expects one. Other unknown ones are harmless.

const HANDLERS = ['onMessage', 'onValues', 'onOnline', 'onReset', 'onRemoved', 'onError'];
export const CONNECT = [...HANDLERS, 'token', 'WebSocket', 'pingAfterMs', 'patienceMs', 'frameBytesMax', 'positions', 'onPositions', 'retryHandlers'];
export const JOIN = [...HANDLERS, 'last', 'after'];
export const REQUEST = ['timeoutMs', 'repeat'];
/** These narrow who gets a message. */
export const AUDIENCE = ['noEcho', 'transient'];

/** Calls `onSlip` with an error for each. */
export function findSlips(options: unknown, known: string[], onSlip: (error: TypeError) => void): void {
  const report = (text: string) => onSlip(new TypeError(text));
  if (!options) return;
  if (typeof options !== 'object') return report('options must be an object');
  for (const [name, value] of Object.entries(options)) {
    const isHandler = /^on[A-Z]/.test(name);
    if (value == null) continue;
    if (known.includes(name)) {
      if (isHandler && typeof value !== 'function') report(`${name} must be a function`);
      continue;
    }
    const near = known.filter((own) => !(own in options) && isNear(name.replace(/_/g, '').toLowerCase(), own.toLowerCase()));
    // `positions` and `onPositions` are near each other.
    const meant = near.find((own) => own[0] === name[0]?.toLowerCase()) ?? near[0];
    if (meant) report(`unknown option ${name}: write ${meant}`);
    else if (known === AUDIENCE ? /^(filter|where|exc)/.test(name) : isHandler) report(`unknown option ${name}`);
  }
}

/** Whether one contains the other, or at most two letters in a row differ. */
function isNear(name: string, known: string): boolean {
  let same = 0;
  while (same < name.length && name[same] === known[same]) same++;
  const ends = (text: string) => [0, 1, 2].map((skipped) => text.slice(same + skipped));
  return name.includes(known) || ends(name).some((end) => ends(known).includes(end));
}
