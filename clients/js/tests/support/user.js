// A client of the library with a user and a proxy of its own, and helpers that wait for what it gets.
import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { connect } from 'posthorn-client';
import { WebSocket } from 'ws';

import { tokenOf } from './cluster.js';
import { startProxy } from './proxy.js';

const PATIENCE_MS = 30_000;
let users = 0;

export const range = (count) => [...Array(count).keys()];

/** Returns a function that gives numbers below its argument. `SEED` selects another sequence. */
export function seeded(seed) {
  let count = 0;
  return (below) => createHash('sha256').update(`${process.env.SEED} ${seed} ${count++}`).digest().readUInt32LE() % below;
}

/** Waits until `read` returns `expected`. */
export async function until(read, expected = true) {
  const end = performance.now() + PATIENCE_MS;
  while (!isDeepStrictEqual(await read(), expected) && performance.now() < end) await sleep(10);
  assert.deepEqual(await read(), expected, expected === true ? `timed out: ${read}` : undefined);
}

/** Handlers that remember their calls. */
export function recorder(options) {
  const [messages, resets, errors, online] = [[], [], [], []];
  return {
    messages, resets, errors, online,
    onMessage: (data) => messages.push(data),
    onReset: ({ group, reason }) => resets.push(group ? `${group} ${reason}` : reason),
    onError: (error) => errors.push(error),
    onOnline: (names) => online.push(names),
    ...options,
  };
}

/** `token` gets the user's name, and the number of its earlier calls. */
export async function startUser(t, cluster, { claims, token = (name) => tokenOf(name, claims), reply, mode = 'pass', ...options } = {}) {
  const name = options.name ?? `user-${users++}`;
  const proxy = Object.assign(await startProxy(cluster.hosts[0]), { mode });
  const user = { name, proxy, tokens: 0, states: [], causes: [], sent: [], received: [], urls: [], ...recorder() };
  class Watched extends WebSocket {
    constructor(url, protocols) {
      super(url, protocols);
      user.urls.push(url);
      this.on('message', (text) => user.received.push(`${text}`));
    }

    send(text) {
      user.sent.push(JSON.parse(text));
      super.send(text);
    }
  }
  cluster.replies.set(name, reply);
  const client = connect(`ws://${proxy.host}/client/hubs/app`, { ...user, WebSocket: Watched, token: () => token(name, user.tokens++), ...options });
  client.onState((state, cause) => {
    user.states.push(state);
    if (cause) user.causes.push(cause);
  });
  t.after(() => {
    client.close();
    proxy.stop();
  });
  return Object.assign(user, {
    client,
    events: (route) => cluster.eventsOf(name, route),
    open: () => until(() => client.state, 'open'),
    /** Returns the join's recorder, with its membership. */
    join(group, more) {
      const handlers = recorder(more);
      return Object.assign(handlers, client.join(group, handlers));
    },
    /** Ends the connection, calls `meanwhile`, and waits for a new connection. */
    async away(meanwhile) {
      await user.open();
      const old = client.connectionId;
      await proxy.outlast();
      await meanwhile?.();
      proxy.mode = 'pass';
      await until(() => client.state === 'open' && client.connectionId !== old);
    },
    /** Waits until all that the node has sent so far has arrived. */
    settle: () => client.request('mirror', 'settle'),
  });
}
