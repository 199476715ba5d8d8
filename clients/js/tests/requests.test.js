// Requests run at most once, and their errors say what is known.
import assert from 'node:assert/strict';
import { after, describe, it } from 'node:test';

import { startCluster } from './support/cluster.js';
import { range, startUser, until } from './support/user.js';

const cluster = await startCluster();
after(() => cluster.stop());

/** A backend that answers `slow` only after `release`. */
function slowBackend() {
  let release;
  const released = new Promise((resolve) => (release = resolve));
  return { release, reply: ({ name }) => (name === 'slow' ? released : undefined) };
}

describe('a request', { concurrency: true }, () => {
  it('waits for the connection, and carries JSON, text, bytes or nothing', async (t) => {
    const { client } = await startUser(t, cluster);
    const bytes = Uint8Array.from(range(200_000));
    assert.deepEqual(await client.request('echo', { item: 7 }), { item: 7 });
    assert.equal(await client.request('echo', 'grüß dich'), 'grüß dich');
    assert.deepEqual(await client.request('mirror', bytes.subarray(1)), bytes.slice(1));
    assert.deepEqual(await client.request('mirror', bytes.buffer), bytes);
    for (const nothing of [undefined, null, NaN]) assert.equal(await client.request('echo', nothing), undefined);
  });

  it('keeps its order, and a limited number wait', async (t) => {
    const user = await startUser(t, cluster);
    const sent = range(1000).map((number) => user.client.send('note', number));
    await assert.rejects(user.client.request('echo'), { message: 'not sent: too many requests are waiting' });
    await Promise.all(sent);
    assert.deepEqual(user.events('note').map(({ body }) => Number(body)), range(1000));
  });

  it('goes to a group if the client has the role', async (t) => {
    const ann = await startUser(t, cluster, { claims: { posthornRoles: 'webpubsub.sendToGroup.chat' } });
    const ben = await startUser(t, cluster);
    const seen = [];
    const [own, other] = [ann.join('chat'), ben.join('chat', { onMessage: (data, { fromUserId }) => seen.push([data, fromUserId]) })];
    await Promise.all([own.joined, other.joined]);
    await ann.client.sendToGroup('chat', Uint8Array.of(0, 255), { noEcho: true });
    await ann.client.sendToGroup('chat', '7');
    await until(() => [seen, own.messages], [[[Uint8Array.of(0, 255), ann.name], ['7', ann.name]], ['7']]);
    // An ignored promise is no unhandled rejection.
    ben.client.sendToGroup('chat', 'no role');
    await until(() => ben.errors.map(({ code, reason }) => [code, reason]), [['rejected', 'Forbidden']]);
  });

  it('is not sent if it is invalid, or if its time ends without a connection', async (t) => {
    const user = await startUser(t, cluster, { mode: 'refuse' });
    await assert.rejects(user.client.request('$connect'), { code: 'not sent', message: /an event must be/ });
    await assert.rejects(user.client.request('echo', 1n), { code: 'not sent' });
    await assert.rejects(user.client.request('echo', 'late', { timeoutMs: 50 }), { code: 'not sent' });
    user.proxy.mode = 'pass';
    await user.client.request('echo', 'in time', { timeoutMs: Infinity });
    assert.deepEqual(user.events('$default').map(({ body }) => body), ['in time']);
  });

  it('is rejected by a throttle or the backend, and has an unknown outcome if the backend fails', async (t) => {
    const replies = { fails: { status: 500 }, refuses: { status: 409, body: '{"left":0}' } };
    const { client } = await startUser(t, cluster, { reply: ({ name }) => replies[name] });
    await assert.rejects(client.request('throttled'), { name: 'PosthornError', code: 'rejected', reason: 'TooManyRequests' });
    await assert.rejects(client.request('refuses'), { code: 'rejected', reason: 409, data: { left: 0 } });
    await assert.rejects(client.request('fails'), { code: 'outcome unknown', reason: 'InternalServerError' });
  });

  it('gets its reply through the next socket, and is never sent again', async (t) => {
    const { release, reply } = slowBackend();
    const user = await startUser(t, cluster, { reply });
    const slow = user.client.request('slow', 'answered');
    await until(() => user.events('$default').length, 1);
    user.proxy.stall();
    const lost = assert.rejects(user.client.request('echo', 'lost', { timeoutMs: 1500 }), { code: 'outcome unknown' });
    user.proxy.cut();
    await until(() => user.states.length, 4);
    release();
    assert.equal(await slow, 'answered');
    await lost;
    assert.equal(user.events('$default').length, 1);
  });

  it('fails with its connection if it was sent, and otherwise waits for the next', async (t) => {
    const { release, reply } = slowBackend();
    const user = await startUser(t, cluster, { reply });
    const slow = assert.rejects(user.client.request('slow', 'sent'), { code: 'outcome unknown', message: /1008/ });
    await until(() => user.events('$default').length, 1);
    let waiting;
    await user.away(async () => {
      await until(() => user.client.state !== 'open');
      waiting = user.client.request('echo', 'waiting');
    });
    await slow;
    release();
    assert.equal(await waiting, 'waiting');
    assert.deepEqual(user.events('$default').map(({ body }) => body), ['sent', 'waiting']);
  });

  it('does not keep the node from reading pings, however many are slow', async (t) => {
    const { release, reply } = slowBackend();
    const user = await startUser(t, cluster, { reply, pingAfterMs: 50 });
    const replies = Promise.all(range(40).map((number) => user.client.request('slow', number)));
    await until(() => user.sent.filter(({ type }) => type === 'ping').length > 5);
    release();
    assert.deepEqual([await replies, user.states], [range(40), ['connecting', 'open']]);
  });
});
