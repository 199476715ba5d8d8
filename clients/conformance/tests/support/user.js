// A client with a user and a proxy of its own, and helpers that wait for what it gets.
import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';

import { tokenOf } from './cluster.js';
import { sharedDriver } from './driver.js';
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
  while (performance.now() < end) {
    if (isDeepStrictEqual(await read(), expected)) return;
    await sleep(10);
  }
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

/** `token` gets the user's name, and the number of its earlier calls. `url` replaces the proxy. Other options are the client's. */
export async function startUser(t, cluster, settings = {}) {
  const { name = `user-${users++}`, claims, token = (name) => tokenOf(name, claims), reply, mode = 'pass', driver = sharedDriver(), url, ...options } = settings;
  const proxy = Object.assign(await startProxy(cluster.hosts[0]), { mode });
  const { sent, received, urls } = proxy;
  const user = { name, proxy, tokens: 0, states: [], causes: [], stored: '', sent, received, urls, ...recorder() };
  cluster.replies.set(name, reply);
  const client = driver.connect(url ?? (() => `ws://${proxy.host}/client/hubs/app`), {
    ...user,
    token: () => token(name, user.tokens++),
    onPositions: (text) => (user.stored = text),
    ...options,
  });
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
      client.wake();
      await until(() => client.state === 'open' && client.connectionId !== old);
    },
    /** Waits until the client has sent a frame with these members. */
    hasSent: (members) => until(() => sent.some((frame) => Object.entries(members).every(([name, value]) => frame[name] === value))),
    /** Waits until all that the node has sent so far has arrived. */
    settle: () => client.request('mirror', 'settle'),
  });
}
