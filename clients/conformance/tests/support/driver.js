// Starts a library's driver, and gives the cases its clients. They look like those of the library for JavaScript, but no call has
// an effect at once.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { after } from 'node:test';

/** `run` names another one. */
const REFERENCE = `'${process.execPath}' '${join(import.meta.dirname, '../../../js/tests/driver.js')}'`;

let shared;
after(() => shared?.kill());

/** The driver of all clients of this file that have none of their own. */
export const sharedDriver = () => (shared ??= new Driver());

export class Driver {
  #process = spawn('bash', ['-c', `exec env ${process.env.CONFORMANCE_DRIVER ?? REFERENCE}`], { detached: true, stdio: ['pipe', 'pipe', 'inherit'] });
  /** The functions that get the events, by ID. */
  #receivers = new Map();
  #killed;

  constructor() {
    this.#process.stdin.on('error', () => {});
    this.#process.on('exit', (code, signal) => assert(this.#killed, `the driver has ended with ${code ?? signal}`));
    process.once('exit', () => this.kill());
    // `readline` would also end a line at U+2028.
    let rest = '';
    this.#process.stdout.setEncoding('utf8').on('data', (chunk) => {
      const lines = chunk.split('\n');
      lines[0] = rest + lines[0];
      rest = lines.pop();
      for (const line of lines) this.#onLine(line);
    });
  }

  connect = (url, options) => new RemoteClient(this, url, options);

  send(command) {
    // Some readers end a line at these characters.
    const line = JSON.stringify(command).replace(/[\u0085\u2028\u2029]/g, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, '0')}`);
    trace('>', line);
    this.#process.stdin.write(`${line}\n`);
  }

  /** Sends a command with a new ID, and returns that. */
  begin(command, receiver) {
    const id = this.#receivers.size + 1;
    this.#receivers.set(id, receiver);
    this.send({ ...command, id });
    return id;
  }

  signal(name) {
    process.kill(-this.#process.pid, name);
  }

  /** Returns once all its events have been read. */
  kill() {
    if (this.#killed || this.#process.exitCode !== null || this.#process.signalCode) return this.#killed;
    this.#killed = once(this.#process, 'close');
    this.signal('SIGKILL');
    return this.#killed;
  }

  #onLine(line) {
    trace('<', line);
    const event = withoutNulls(JSON.parse(line));
    assert(this.#receivers.has(event.id), `the driver reports an unknown ID: ${line}`);
    this.#receivers.get(event.id)(event);
  }
}

class RemoteClient {
  state = 'connecting';
  connectionId;
  userId;
  #driver;
  #id;
  #listeners = [];
  #joins = new Set();

  constructor(driver, url, options) {
    const { pingAfterMs, patienceMs, frameBytesMax, positions, retryHandlers } = options;
    this.#driver = driver;
    this.#id = driver.begin({ do: 'connect', options: { pingAfterMs, patienceMs, frameBytesMax, positions, retryHandlers } }, (event) => {
      if (event.on === 'question') this.#answer(event.question, event.what === 'url' ? url : options[event.what]);
      else if (event.on === 'state') this.#onState(event);
      else if (event.on === 'error') options.onError(errorOf(event.error));
      else if (event.on === 'positions') options.onPositions(event.positions);
      else if (event.on === 'removed') options.onRemoved?.(event.group);
      else deliver(event, options);
    });
    for (const action of ['pause', 'resume', 'networkChanged', 'wake', 'close']) this[action] = () => driver.send({ do: action, client: this.#id });
    for (const action of ['request', 'send', 'sendToGroup']) this[action] = (name, data, options) => this.#call(action, name, data, options);
  }

  onState(listener) {
    this.#listeners.push(listener);
  }

  /** `leave` returns a promise of the join's end. With the option `hasValues`, `values` returns a promise of its newest map. */
  join(group, options) {
    const joined = deferred();
    const ended = deferred();
    let hasEnded = false;
    const command = { do: 'join', client: this.#id, group, options: { last: options.last, after: options.after, values: options.hasValues } };
    const id = this.#driver.begin(command, (event) => {
      if (event.on === 'joined') return joined.resolve(true);
      if (event.on !== 'ended') {
        assert(!hasEnded, `the join of ${group} has ended, and then got ${JSON.stringify(event)}`);
        return deliver(event, options);
      }
      hasEnded = true;
      if (event.error?.reason === 'Removed' && options.onRemoved) options.onRemoved(group);
      else if (event.error) options.onError(errorOf(event.error));
      joined.resolve(false);
      ended.resolve();
    });
    this.#joins.add(joined);
    return {
      joined: joined.promise,
      leave: () => {
        this.#driver.send({ do: 'leave', join: id });
        return ended.promise;
      },
      values: async () => {
        const { values, isComplete } = await new Promise((resolve) => this.#driver.begin({ do: 'values', join: id }, resolve));
        return { all: values && new Map(values.map(({ key, data }) => [key, valueOf(data)])), isComplete };
      },
    };
  }

  async #answer(question, source) {
    try {
      this.#driver.send({ do: 'answer', question, value: await source() });
    } catch (error) {
      this.#driver.send({ do: 'answer', question, error: error.message });
    }
  }

  #onState({ state, cause, connectionId, userId }) {
    this.state = state;
    this.connectionId = connectionId ?? this.connectionId;
    this.userId = userId ?? this.userId;
    if (state === 'closed') for (const joined of this.#joins) joined.resolve(false);
    for (const listener of this.#listeners) listener(state, cause && errorOf(cause));
  }

  #call(action, name, value, options = {}) {
    return new Promise((resolve, reject) => {
      const command = { do: action, client: this.#id, name, data: dataOf(value), options };
      this.#driver.begin(command, ({ data, error }) => (error ? reject(errorOf(error)) : resolve(valueOf(data))));
    });
  }
}

/** Passes on an event that both clients and joins get. */
function deliver(event, handlers) {
  const { on, group, userData } = event;
  if (on === 'message') handlers.onMessage(valueOf(event.data), event);
  else if (on === 'reset') handlers.onReset({ group, reason: event.reason });
  else if (on === 'online') handlers.onOnline(event.users, event.count, group, userData && new Map(Object.entries(userData)));
  else assert.fail(`the driver reports an unknown event: ${JSON.stringify(event)}`);
}

function dataOf(value) {
  if (value === undefined) return undefined;
  if (value instanceof Uint8Array) return { bytes: Buffer.from(value).toString('base64') };
  return typeof value === 'string' ? { text: value } : { json: value };
}

const valueOf = (data) => (typeof data?.bytes === 'string' ? new Uint8Array(Buffer.from(data.bytes, 'base64')) : (data?.text ?? data?.json ?? undefined));

const errorOf = ({ message, data, ...rest }) => Object.assign(new Error(message), withoutNulls(rest), { data: valueOf(data) });

const withoutNulls = (object) => Object.fromEntries(Object.entries(object).filter(([, value]) => value !== null));

function deferred() {
  const result = {};
  result.promise = new Promise((resolve) => (result.resolve = resolve));
  return result;
}

function trace(direction, line) {
  if (process.env.TRACE) console.error(direction, line.slice(0, 300));
}
