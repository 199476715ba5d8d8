// Each method of the client, at a real node.
import assert from 'node:assert/strict';
import { it } from 'node:test';

import { PlainText } from 'posthorn-backend';

import { all, start } from './support.js';

it('messages and changes reach their audience', async (t) => {
  const { broker, connect } = await start(t, { api: 'keys' });
  const [ann, ben, room] = [await connect('ann'), await connect('ben'), { group: 'зал, 100% /' }];
  assert.deepEqual(await broker.addToGroups({ everyone: true }, [room.group]), { accepted: 2, rejected: 0, unknownNodes: 0, position: '' });
  for (const [message, dataType] of [[{ a: '😀' }, 'json'], ['1.10', 'json'], [false, 'json'], [new PlainText('1.10'), 'text'], [Buffer.from([0, 255]), 'binary']]) {
    await broker.publish({ ...room, except: [ben.connectionId] }, message, { ttlS: 60 });
    await broker.post(ann.connectionId, message, { waitFor: 'written' });
    for (const got of [await ann.next(), await ann.next()]) assert.deepEqual([got.data, got.dataType], [message.text ?? message, dataType]);
  }
  await broker.setTags({ user: 'ben' }, { plan: 'pro' });
  assert.equal((await broker.publish({ ...room, where: "tags/plan eq 'pro'" }, 1)).accepted, 1);
  assert.equal((await ben.next()).data, 1);
  await broker.removeFromGroups({ connection: ann.connectionId }, [room.group]);
  assert.deepEqual(await all(broker.members(room)), [{ connectionId: ben.connectionId, userId: 'ben' }]);
  assert.equal((await broker.call('GroupService/CountConnections', { audience: broker.audience(room) })).connections, '1');
  await broker.closeConnections({ user: 'ann' }, { code: 4001 });
  assert.equal(await ann.closed(), 4001);
  await assert.rejects(broker.post(ann.connectionId, 1), { kind: 'gone', isOutcomeUnknown: false });
  for (const bytes of [200_000, 5_000_000]) await assert.rejects(broker.publish(room, 'x'.repeat(bytes)), { kind: 'invalid' });
});

it('histories and values are read across pages', async (t) => {
  const { broker, connect } = await start(t);
  const [cart, prices] = [{ group: 'cart-ann' }, { group: 'prices' }];
  const texts = Array.from({ length: 300 }, (_, index) => String(index).padEnd(1000));
  const [first] = await broker.publishBatch(texts.map((message) => ({ to: cart, message })));
  await broker.publish(cart, 'typing', { transient: true });
  for (let turn = 0; turn < 2; turn++) await broker.publish(cart, 'last', { idempotencyKey: 'mine', ends: true });
  assert.deepEqual((await all(broker.history(cart, { after: first.position }))).map(({ data }) => data), [...texts.slice(1), 'last']);
  const { results } = await broker.publishBatch([{ to: cart, message: 1 }, { to: prices, key: 'tea', message: 2 }]).catch((error) => error);
  assert.deepEqual(results.map(({ kind }) => kind), ['history_ended', undefined]);
  await broker.deleteHistory(cart);
  assert.deepEqual(await all(broker.history(cart)), []);

  const ann = await connect('ann');
  await ann.join('prices');
  assert.equal((await ann.next()).key, 'tea');
  await ann.leave('prices');
  await broker.publishBatch(texts.map((message) => ({ to: prices, key: message.trim(), message })));
  await broker.removeValue(prices, 'tea');
  await broker.setValue(prices, '__proto__', Buffer.from([255]));
  assert.deepEqual(await broker.values(prices), new Map([...texts.map((text) => [text.trim(), text]), ['__proto__', Buffer.from([255])]]));
  assert.match(await broker.valuesEpoch(prices), /./);
});

it('a test user gets earlier messages, and who is online', async (t) => {
  const { broker, connect } = await start(t);
  const [ann, group] = [await connect('ann'), 'cart-shared'];
  for (const item of ['tea', 'milk']) await broker.publish({ group }, item);
  await assert.rejects(ann.join(group, { onMessage() {} }), /no option `onMessage`/);
  await ann.join(group, { last: 1 });
  assert.equal((await ann.next()).data, 'milk');
  assert.deepEqual(await ann.nextOnline(group), ['ann']);
});
