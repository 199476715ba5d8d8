// The client keeps its connection through the failures of sockets and nodes, and knows when to stop.
import assert from 'node:assert/strict';
import { after, describe, it } from 'node:test';
import { connect } from 'posthorn-client';
import { WebSocket } from 'ws';

import { startCluster, tokenOf } from './support/cluster.js';
import { range, recorder, startUser, until } from './support/user.js';

const cluster = await startCluster(3);
after(() => cluster.stop());
const post = (user, data) => cluster.publish(`@connections/${user.client.connectionId}`, data);

describe('a connection', { concurrency: true }, () => {
  it('continues at once after a cut, with each message once and without a token', async (t) => {
    const user = await startUser(t, cluster);
    await user.open();
    // The node misses the acknowledgements, so it sends these messages again.
    user.proxy.stall(['up']);
    for (const number of range(3)) await post(user, number);
    await until(() => user.messages, range(3));
    user.proxy.stall();
    await post(user, 3);
    user.proxy.cut();
    await post(user, 4);
    await until(() => user.messages, range(5));
    assert.deepEqual(user.states, ['connecting', 'open', 'connecting', 'open']);
    assert.deepEqual([user.tokens, user.events('$connect').length, user.resets], [1, 1, []]);
    assert(!user.urls[0].includes('eyJ'), 'no token is in the URL');
  });

  it('pings after silence, and leaves a socket that neither answers nor closes', async (t) => {
    const user = await startUser(t, cluster, { pingAfterMs: 100, patienceMs: 3000 });
    await until(() => user.sent.filter(({ type }) => type === 'ping').length > 3);
    assert.deepEqual(user.states, ['connecting', 'open']);
    user.proxy.stall();
    await post(user, 'during the silence');
    await until(() => user.messages, ['during the silence']);
    assert.deepEqual(user.resets, []);
  });

  it('gives up a handshake that gets no answer', async (t) => {
    const user = await startUser(t, cluster, { mode: 'stall', patienceMs: 2000 });
    await until(() => user.proxy.attempts.length, 1);
    user.proxy.mode = 'pass';
    await user.open();
    assert.match(user.causes[0].message, /no answer in time/);
  });

  it('waits longer and longer, with a new token for each attempt', async (t) => {
    // The longest pauses.
    t.mock.method(Math, 'random', () => 1);
    const user = await startUser(t, cluster, { mode: 'refuse' });
    await until(() => user.proxy.attempts.length, 4);
    const [, second, third, fourth] = user.proxy.attempts;
    assert(third - second > 450 && fourth - third > 950, `${user.proxy.attempts}`);
    assert.equal(user.tokens, 4);
  });

  it('acknowledges by count, by size and by time', async (t) => {
    const user = await startUser(t, cluster, { claims: { posthornRoles: 'webpubsub.sendToGroup', posthornGroups: 'loop' } });
    const acknowledged = () => user.sent.flatMap(({ sequenceId }) => sequenceId ?? []);
    // The first is the notice of the user's history.
    await until(acknowledged, [1]);
    await user.client.sendToGroup('loop', 'x'.repeat(300_000));
    await user.client.sendToGroup('loop', 'small');
    // Answers have numbers, too.
    await until(() => [acknowledged()[1], acknowledged().at(-1)], [2, 5]);
    await Promise.all(range(300).map((number) => user.client.sendToGroup('loop', number)));
    await until(() => acknowledged().at(-1), 605);
    assert(acknowledged().every((id, place, all) => id - (all[place - 1] ?? 0) <= 100), `${acknowledged()}`);
  });

  for (const [closeCode, state] of [[1000, 'closed'], [4001, 'closed'], [4410, 'open']]) {
    it(`is ${state} after the close code ${closeCode}`, async (t) => {
      const user = await startUser(t, cluster);
      await user.open();
      await cluster.call('CloseConnections', { userId: user.name }, { closeCode, closeReason: 'bye' });
      await until(() => user.states.length > 2 && user.client.state, state);
      assert.deepEqual(user.resets, state === 'open' ? ['reconnected'] : []);
      if (state === 'closed') assert.deepEqual([user.causes[0].reason, user.causes[0].message], [closeCode, `disconnected: ${closeCode} bye`]);
    });
  }

  it('is replaced once after a request that is too large', async (t) => {
    const user = await startUser(t, cluster);
    await assert.rejects(user.client.request('echo', 'x'.repeat(1_100_000)), { code: 'outcome unknown' });
    assert.equal(await user.client.request('echo', 'small'), 'small');
    assert.equal(user.events('$connect').length, 2);
  });

  it('ends if the node rejects a frame that the client would repeat', async (t) => {
    class Garbling extends WebSocket {
      send(text) {
        super.send(text.replace('joinGroup', 'unknown'));
      }
    }
    const user = await startUser(t, cluster, { WebSocket: Garbling });
    assert.equal(await user.join('room').joined, false);
    assert.deepEqual([user.client.state, user.errors.map(({ reason }) => reason), user.tokens], ['closed', [1007], 1]);
  });

  it('ends with close, at once even on a dead socket', async (t) => {
    const [user, stalled, early] = await Promise.all(range(3).map(() => startUser(t, cluster)));
    early.client.close();
    await Promise.all([user.open(), stalled.open()]);
    stalled.proxy.stall();
    const request = stalled.client.request('echo');
    for (const { client } of [user, stalled]) client.close();
    assert.deepEqual(stalled.states, ['connecting', 'open', 'closed']);
    await assert.rejects(request, { code: 'outcome unknown' });
    await assert.rejects(stalled.client.request('echo'), { code: 'not sent' });
    await until(() => user.events('$disconnect').map(({ code }) => code), [1000]);
    assert.deepEqual(early.states, ['connecting', 'closed']);
  });

  it('can be closed by a callback in each state', async (t) => {
    for (const state of ['open', 'connecting', 'waiting']) {
      const user = await startUser(t, cluster);
      if (state !== 'open') await user.open();
      user.client.onState((now) => now === state && user.client.close());
      const later = [];
      user.client.onState((now) => later.push(now));
      if (state !== 'open') await user.proxy.outlast();
      await until(() => user.client.state, 'closed');
      assert.equal(later.at(-1), 'closed');
      assert.equal(user.urls.length, state === 'waiting' ? 2 : 1);
    }
  });

  it('is not harmed by callbacks that throw', async (t) => {
    const fail = (what) => () => {
      throw what;
    };
    const user = await startUser(t, cluster, { onMessage: fail('message'), onReset: fail('reset') });
    const stop = user.client.onState(fail('state'));
    const [, calm] = [user.join('kept-throws', { onMessage: fail('join') }), user.join('kept-throws')];
    await calm.joined;
    stop();
    await post(user, 0);
    await until(() => user.errors.length, 3);
    await user.away(() => cluster.publish('@groups/kept-throws', 1));
    await until(() => calm.messages, [1]);
    assert.deepEqual(user.errors, ['state', 'state', 'message', 'reset', 'join']);
  });

  it('rejects invalid arguments at once', () => {
    assert.throws(() => connect('nowhere', { WebSocket }), /Invalid URL/);
    assert.throws(() => connect('ftp://127.0.0.1', { WebSocket }), /must begin with ws:/);
    assert.throws(() => connect('ws://127.0.0.1', { WebSocket, token: 'secret' }), { message: 'token must be a function, not "string"' });
    assert.throws(() => connect('ws://127.0.0.1', { WebSocket: null }), /pass the option WebSocket/);
  });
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

it('a connection continues at the next URL after its node is killed', async (t) => {
  let attempts = 0;
  const url = async () => `http://${cluster.hosts[attempts++ % 3]}/client/hubs/app`;
  const [own, room] = [recorder(), recorder()];
  const client = connect(url, { ...own, WebSocket, token: () => tokenOf('survivor') });
  t.after(() => client.close());
  await client.join('plain', room).joined;
  const { connectionId } = client;
  await cluster.publish('@groups/plain', 0);
  await until(() => cluster.hasStandby(connectionId));
  cluster.kill(0);
  await until(() => attempts > 1 && client.state, 'open');
  await cluster.publish('@groups/plain', 1);
  await until(() => room.messages, [0, 1]);
  assert.deepEqual([client.connectionId, own.resets, room.resets], [connectionId, [], []]);
});
