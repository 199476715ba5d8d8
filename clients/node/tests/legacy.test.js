// Programs of release 0.5 get that release's results: by default, or with a name in `POSTHORN_LEGACY`.
import assert from 'node:assert/strict';
import { createServer } from 'node:http';
import { it } from 'node:test';

import { Client, createHandler } from 'posthorn-backend';

import { all, listen, start } from './support.js';

function keep(t, names) {
  process.env.POSTHORN_LEGACY = names;
  t.after(() => delete process.env.POSTHORN_LEGACY);
}

/** Returns a function that takes the warnings so far. */
function watchWarnings(t) {
  const warnings = [];
  t.mock.method(process, 'emitWarning', (text) => warnings.push(text));
  return () => warnings.splice(0).join('\n');
}

it('data arrives as JSON writes it, with one warning if content is lost', async (t) => {
  const { broker, connect } = await start(t);
  const ann = await connect('ann');
  const warnings = watchWarnings(t);
  const send = async (data) => {
    await broker.publish({ user: 'ann' }, data);
    assert.deepEqual((await ann.next()).data, JSON.parse(JSON.stringify(data)));
    return warnings();
  };
  assert.equal(await send({ mean: NaN, least: -Infinity, at: new Date('x'), point: new Float32Array(2) }), '');
  for (const item of [Promise.resolve(1), new Map([[1, 2]]), new Set([1]), new Blob(['x']), new Error('x'), /x/, new ArrayBuffer(1)]) {
    assert.match(await send([{ item }]), /^posthorn: `item` in a message is /);
    assert.equal(await send([{ item }]), '');
  }
  for (const promise of [Promise.resolve(1), { then() {} }]) await assert.rejects(send(promise), /a message is a Promise/);
  const block = { apiId: 'shop', stage: 'prod', userId: 'ann', durationS: NaN };
  await assert.rejects(broker.call('BanService/BlockClients', block), /`durationS` in the request is NaN/);
});

it('an undefined tag, a missing list of exceptions and an empty key are left out', async (t) => {
  const { broker, connect } = await start(t);
  await connect('ann');
  await broker.setTags({ user: 'ann' }, { team: 'red' });
  await broker.setTags({ user: 'ann' }, { plan: 'pro', team: undefined });
  for (const except of [undefined, null]) {
    const to = { user: 'ann', except, where: "tags/plan eq 'pro' and tags/team eq 'red'" };
    assert.equal((await broker.publishBatch([{ to, message: 1, key: '' }]))[0].accepted, 1);
    const audience = { ...broker.audience(to), exceptConnectionIds: except };
    assert.equal((await broker.call('GroupService/CountConnections', { audience })).connections, '1');
  }
});

it('a handler only warns of what cannot be its check of clients', async (t) => {
  const { secrets, serve, connect } = await start(t);
  const warnings = watchWarnings(t);
  for (const [options, warning] of [
    [{ connect: undefined }, /all clients are accepted/],
    [{ port: 9000 }, /no option `port`/],
    [{ connect() {}, helper() {} }, /no option `helper`/],
    [{ routes: { $disconnect() {} } }, /never called/],
  ]) {
    serve(createHandler({ secrets, ...options }).listener);
    assert.match(warnings(), warning);
    await connect('ann');
  }
});

it('the variable keeps blank filters, unchecked handlers and ignored keys', async (t) => {
  keep(t, 'null_filters, unchecked_handlers,ignored_message_headers');
  const { secrets, serve, connect, broker } = await start(t);
  const online = new Set();
  for (const options of [{ log() {}, routes: { $connect() {} } }, { connect: ({ userId }) => online.add(userId) }]) {
    serve(createHandler({ secrets, ...options }).listener);
    await connect('ann');
  }
  for (const where of [undefined, null, '']) assert.equal((await broker.publish({ user: 'ann', where }, 1)).accepted, 2);
  await assert.rejects(broker.publish({ user: 'ann', where: false }, 1), /`where` must be/);
  for (const name of ['group', 'userId', 'connectionId']) {
    const audience = { ...broker.audience({ everyone: true }), [name]: undefined };
    await assert.rejects(broker.call('GroupService/Publish', { audience, text: 'private' }), /leave it out/);
  }
  const unfiltered = { ...broker.audience({ user: 'ann' }), filter: undefined };
  assert.equal((await broker.call('GroupService/CountConnections', { audience: unfiltered })).connections, '2');
  const cart = { group: 'cart-1' };
  for (const item of ['tea', 'milk']) await broker.publish(cart, item, { headers: { 'Idempotency-Key': 'order-7' } });
  assert.deepEqual((await all(broker.history(cart))).map(({ data }) => data), ['tea', 'milk']);
});

it('the variable allows a fake node, and an unknown name in it is reported', async (t) => {
  const warnings = watchWarnings(t);
  const broker = new Client({ nodes: [await listen(t, createServer((_, response) => response.end('{}')))], api: 'shop', stage: 'prod' });
  keep(t, 'fake_node');
  await assert.rejects(broker.publish({ user: 'ann' }, 1), /api\.listen/);
  assert.match(warnings(), /unknown name fake_node:/);
  keep(t, 'fake_nodes');
  assert.equal((await broker.publish({ user: 'ann' }, 1)).accepted, 0);
});
