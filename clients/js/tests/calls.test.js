// The calls and callbacks that only JavaScript has: they have their effect at once, and take values of any type.
import assert from 'node:assert/strict';
import { after, it } from 'node:test';
import { connect } from 'posthorn-client';
import { WebSocket } from 'ws';

import { startCluster, tokenOf } from '../../conformance/tests/support/cluster.js';
import { startMock } from '../../conformance/tests/support/mock.js';
import { startUser, until } from './support/user.js';

const cluster = await startCluster();
after(() => cluster.stop());

it('a client can be closed by a callback in each state', async (t) => {
  for (const state of ['open', 'connecting', 'waiting']) {
    let sockets = 0;
    class Counted extends WebSocket {
      number = sockets++;
    }
    const user = await startUser(t, cluster, { WebSocket: Counted });
    if (state !== 'open') await user.open();
    user.client.onState((now) => now === state && user.client.close());
    const later = [];
    user.client.onState((now) => later.push(now));
    if (state !== 'open') await user.proxy.outlast();
    await until(() => user.client.state, 'closed');
    assert.equal(later.at(-1), 'closed');
    assert.equal(sockets, state === 'waiting' ? 2 : 1);
  }
});

it('a client is not harmed by callbacks that throw', async (t) => {
  const fail = (what) => () => {
    throw what;
  };
  const user = await startUser(t, cluster, { onMessage: fail('message'), onReset: fail('reset') });
  const stop = user.client.onState(fail('state'));
  const [, calm] = [user.join('kept-throws', { onMessage: fail('join') }), user.join('kept-throws')];
  await calm.joined;
  stop();
  await cluster.publish(`@connections/${user.client.connectionId}`, 0);
  await until(() => user.errors.length, 3);
  await user.away(() => cluster.publish('@groups/kept-throws', 1));
  await until(() => calm.messages, [1]);
  assert.deepEqual(user.errors, ['state', 'state', 'message', 'reset', 'join']);
});

it('connect rejects invalid arguments at once', () => {
  assert.throws(() => connect('nowhere', { WebSocket }), /Invalid URL/);
  assert.throws(() => connect('ftp://127.0.0.1', { WebSocket }), /must begin with ws:/);
  assert.throws(() => connect('ws://127.0.0.1', { WebSocket, token: 'secret' }), { message: 'token must be a function, not "string"' });
  assert.throws(() => connect('ws://127.0.0.1', { WebSocket: null }), /pass the option WebSocket/);
});

it('the pauses are short again once the network is back', async (t) => {
  // The longest pauses. The sixth would take eight seconds.
  t.mock.method(Math, 'random', () => 1);
  const page = new EventTarget();
  globalThis.addEventListener = page.addEventListener.bind(page);
  t.after(() => delete globalThis.addEventListener);
  const { proxy, client } = await startUser(t, cluster, { mode: 'refuse' });
  await until(() => proxy.attempts.length === 5 && client.state, 'waiting');
  page.dispatchEvent(new Event('online'));
  await until(() => proxy.attempts.length >= 7);
  assert(proxy.attempts[6] - proxy.attempts[5] < 4000, `${proxy.attempts}`);
});

it('join throws for an invalid argument', async (t) => {
  const user = await startUser(t, cluster);
  for (const group of ['', '\ud800', undefined]) assert.throws(() => user.join(group), /a group must have/);
  for (const last of [-1, 1.5, '5', 2 ** 32]) assert.throws(() => user.join('valid', { last }), /last must be/);
  assert.throws(() => user.join('valid', { after: 'undefined' }), /after must be/);
});

it('a request takes views of bytes, values without a JSON form, and no time limit', async (t) => {
  const { client } = await startUser(t, cluster);
  const bytes = Uint8Array.of(1, 2, 255);
  assert.deepEqual(await client.request('mirror', bytes.subarray(1), { timeoutMs: Infinity }), bytes.slice(1));
  assert.deepEqual(await client.request('mirror', bytes.buffer), bytes);
  for (const nothing of [null, NaN]) assert.equal(await client.request('echo', nothing), undefined);
  await assert.rejects(client.request('throttled'), { name: 'PosthornError' });
});

it('the failure of an ignored promise goes to onError, and is no unhandled rejection', async (t) => {
  const user = await startUser(t, cluster, { reply: ({ name }) => name && { status: 403 } });
  user.client.sendToGroup('chat', 'no role');
  await until(() => user.errors.length, 1);
  user.client.send('two-way');
  await until(() => user.errors.length, 2);
  user.client.close();
  user.client.send('note');
  await until(() => user.errors.map(({ code, reason }) => reason ?? code), ['Forbidden', 403, 'not sent']);
});

it('onReset can leave a group and join it again, and the join has no stale position', async (t) => {
  let view;
  const onReset = () => {
    view.leave();
    view = user.join('kept-view');
  };
  const user = await startUser(t, cluster, { onReset });
  view = user.join('kept-view');
  await view.joined;
  await user.away(() => cluster.publish('@groups/kept-view', 'before the join'));
  await view.joined;
  await cluster.publish('@groups/kept-view', 1);
  await until(() => view.messages, [1]);
});

it('a callback that pauses has its message acknowledged, and stored only after it has returned', async (t) => {
  let storedMeanwhile;
  const onMessage = (_, { position }) => {
    user.client.pause();
    storedMeanwhile = user.stored.includes(position);
  };
  const user = await startUser(t, cluster, { onMessage });
  await user.hasSent({ sequenceId: 1 });
  const { position } = await cluster.publish(`@users/${user.name}`, 'offer');
  await user.hasSent({ sequenceId: 2 });
  assert.deepEqual([storedMeanwhile, user.stored.includes(position)], [false, true]);
});

it('with retryHandlers, a reset replaces too many waiting messages, and a join that has left gets none', async (t) => {
  const mock = await startMock(t);
  const got = [];
  let unblock;
  const blocked = new Promise((resolve) => (unblock = resolve));
  const onMessage = (data) => blocked.then(() => got.push(data));
  const user = await startUser(t, mock, { retryHandlers: true, onMessage, onReset: ({ reason }) => got.push(reason) });
  const left = [];
  const join = user.join('left', { onMessage: (data) => blocked.then(() => left.push(data)) });
  const marker = user.join('marker');
  await marker.joined;
  for (let data = 0; data <= 10_001; data++) mock.send({ type: 'message', dataType: 'json', data });
  for (const group of ['left', 'left', 'marker']) mock.send({ type: 'message', dataType: 'json', data: 1, group });
  await until(() => marker.messages, [1]);
  join.leave();
  unblock();
  await until(() => [got, left], [[0, 'moved', 10_001], [1]]);
});

for (const [closer, expected] of [['application', [1]], ['backend', [1, 2]]]) {
  it(`with retryHandlers, ${expected.length} of 2 handlers start if the ${closer} closes during the first`, async (t) => {
    const got = [];
    let unblock;
    const blocked = new Promise((resolve) => (unblock = resolve));
    let socket;
    class Watched extends WebSocket {
      watched = (socket = this);
    }
    const mock = await startMock(t);
    const user = await startUser(t, mock, { WebSocket: Watched, retryHandlers: true, onMessage: (data) => got.push(data) && blocked });
    await until(() => user.client.state, 'open');
    for (const data of [1, 2]) mock.send({ type: 'message', dataType: 'json', data });
    await user.join('marker').joined;
    if (closer === 'application') user.client.close();
    // The mock answers with the same code.
    else socket.close(1000);
    await until(() => user.client.state, 'closed');
    unblock();
    await new Promise(setImmediate);
    assert.deepEqual(got, expected);
  });
}

it('with retryHandlers, the next user gets no waiting messages of the last one', async (t) => {
  let name = 'first-owner';
  let hasFailed = false;
  const got = [];
  const onMessage = (data) => {
    if (user.client.userId === 'next-owner') return got.push(data);
    hasFailed = true;
    throw new Error('the disk is full');
  };
  const user = await startUser(t, cluster, { retryHandlers: true, token: () => tokenOf(name), onMessage, onError() {} });
  await until(() => user.client.state, 'open');
  await cluster.publish(`@users/${name}`, 'private');
  await until(() => hasFailed, true);
  user.client.pause();
  name = 'next-owner';
  user.client.resume();
  await until(() => user.client.userId, name);
  await cluster.publish(`@users/${name}`, 'welcome');
  await until(() => got.includes('welcome'), true);
  assert.deepEqual(got, ['welcome']);
});

it('with retryHandlers, the unfinished handler of a join that has left holds up no other', async (t) => {
  const user = await startUser(t, cluster, { retryHandlers: true });
  const got = [];
  for (const data of [1, 2]) {
    const join = user.join('rejoined', { onMessage: (data) => new Promise(() => got.push(data)) });
    await join.joined;
    await cluster.publish('@groups/rejoined', data);
    await until(() => got.at(-1), data);
    join.leave();
  }
  assert.deepEqual(got, [1, 2]);
});
