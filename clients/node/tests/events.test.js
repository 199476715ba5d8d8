// A real node sends signed events to real servers.
import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { EventEmitter, once } from 'node:events';
import { createServer } from 'node:http';
import { buffer } from 'node:stream/consumers';
import { it } from 'node:test';

import express from 'express';
import { createHandler, PlainText, Refusal } from 'posthorn-backend';
import { Webhook } from 'standardwebhooks';
import { WebSocket } from 'ws';

import { listen, start } from './support.js';

const newSecret = () => `whsec_${randomBytes(32).toString('base64')}`;
const requestOf = (headers, body) => new Request('http://127.0.0.1/events', { method: 'POST', headers, body, duplex: 'half' });
const SERVERS = {
  'node:http': ({ listener }) => listener,
  'Express': ({ listener }) => express().post('/events', listener).use(express.json()),
  'Express after express.raw': ({ listener }) => express().use(express.raw({ type: '*/*' })).post('/events', listener),
  'Express with rawBody': ({ listener }) => express().use(express.json({ verify: (request, _, body) => (request.rawBody = body) })).post('/events', listener),
  'the Fetch API': (handler) => async (request, response) => {
    const reply = await handler.fetch(requestOf(request.headers, request));
    response.writeHead(reply.status, Object.fromEntries(reply.headers)).end(Buffer.from(await reply.arrayBuffer()));
  },
};

it('events and replies arrive unchanged', async (t) => {
  const { secrets, serve, connect, broker } = await start(t);
  const odd = ` Аня, "100%25" +a=b' 😀`;
  const [ends, errors] = [new EventEmitter(), []];
  const handler = createHandler({
    secrets,
    connect: ({ userId }) => userId !== 'ben' && { userId: userId + odd, groups: [odd], tags: { note: odd }, roles: [] },
    mayJoin: (_, group) => ({ [`${odd}!`]: { allow: true }, rows: [] })[group],
    routes: {
      echo: ({ data }) => data,
      text: ({ body }) => new PlainText(body),
      nothing() {},
      whoami: ({ name, userId, tags, claims }) => [name, userId, tags, claims.admin],
      refuse: () => Promise.reject(new Refusal(409, odd)),
      fail: () => Promise.reject(new Error('private')),
    },
    disconnect: (event) => ends.emit(event.connectionId, event.closeCode),
    onError: (error) => errors.push(error.message),
  });
  for (const [name, serverOf] of Object.entries(SERVERS)) {
    await t.test(`in ${name}`, async () => {
      serve(serverOf(handler));
      await assert.rejects(connect('ben'), { status: 403 });
      const ann = await connect('änn', { admin: false, role: ['webpubsub.joinLeaveGroup'] });
      assert.deepEqual(await ann.request('whoami'), ['whoami', `änn${odd}`, { note: odd }, false]);
      await broker.publish({ group: odd }, 1);
      assert.equal((await ann.next()).group, odd);
      for (const data of [{ odd }, '1.10', '', 0, false, Buffer.from([0, 255])]) assert.deepEqual(await ann.request('echo', data), data);
      for (const route of ['echo', 'text']) assert.equal(await ann.request(route, new PlainText('1.10')), '1.10');
      assert.equal(await ann.request('nothing'), undefined);
      await ann.join(`${odd}!`);
      for (const group of ['other', 'rows']) await assert.rejects(ann.join(group), /Forbidden/);
      await assert.rejects(ann.request('refuse'), { status: 409, message: odd });
      await assert.rejects(ann.request('constructor'), { status: 404 });
      await assert.rejects(ann.request('fail'), /InternalServerError(?!.*private)/);
      assert.deepEqual(errors.splice(0), ['private']);
      ann.close();
      assert.deepEqual(await once(ends, ann.connectionId), [1000]);
    });
  }
  await t.test('and no other way to say no accepts a client', async () => {
    for (const answer of [null, 0, '', 'no', new Refusal(403), new Response(null, { status: 403 }), { allow: false }, { statusCode: 403 }]) {
      serve(createHandler({ secrets, connect: () => answer, onError() {} }).listener);
      await assert.rejects(connect('ann'), ({ status }) => [403, 500].includes(status));
    }
  });
  await t.test('and a reply without a form in JSON fails only where a client waits for it', async () => {
    const routes = { list: () => Symbol(), typing: () => () => {}, refuse: () => new Refusal(409) };
    serve(createHandler({ secrets, routes, onError: (error) => errors.push(error.message) }).listener);
    const ann = await connect('ann');
    await assert.rejects(ann.request('list'), /InternalServerError/);
    assert.match(errors.pop(), /a reply cannot be of the type symbol/);
    assert.equal(await ann.request('typing'), undefined);
    assert.match(errors.pop(), /a reply cannot be of the type function/);
    await assert.rejects(ann.request('refuse'), { status: 409 });
  });
  await t.test('and a failure of `onError` ends nothing', async (t) => {
    const log = t.mock.method(console, 'error', () => {});
    for (const onError of [assert.fail, async () => assert.fail()]) {
      serve(createHandler({ secrets, connect: () => assert.fail(), onError }).listener);
      await assert.rejects(connect('ann'), { status: 500 });
    }
    assert.equal(log.mock.callCount(), 2);
  });
  await t.test('and a parser that has taken the body is named', async () => {
    serve(express().use(express.json()).post('/events', handler.listener));
    await assert.rejects(connect('ann'), { status: 500 });
    assert.match(errors[0], /before parsers such as express\.json/);
  });
});

it('a handler sees the handshake, and can replay a history and let a member send', async (t) => {
  const { secrets, serve, nodes, token, broker } = await start(t);
  await broker.publish({ group: 'cart-1' }, 'earlier');
  const connect = ({ query, headers }) => ({ groups: query.getAll('cart'), historyLast: Number(headers['x-last']) });
  serve(createHandler({ secrets, connect, mayJoin: () => ({ allow: true, maySend: true, allowedAt: 1, presenceLabel: '' }) }).listener);
  const headers = { 'Authorization': `Bearer ${token('ann')}`, 'X-Last': '1' };
  const socket = new WebSocket(`${nodes[0].hubUrl}?cart=cart-1&cart=cart-2`, 'json.webpubsub.azure.v1', { headers });
  const frameWith = (text) => new Promise((resolve) => socket.on('message', (frame) => frame.includes(text) && resolve(JSON.parse(frame))));
  assert.equal((await frameWith('earlier')).group, 'cart-1');
  for (const [index, frame] of [{ type: 'joinGroup' }, { type: 'sendToGroup', dataType: 'json', data: 1 }].entries()) {
    socket.send(JSON.stringify({ ...frame, group: 'room', ackId: index + 1 }));
    assert.equal((await frameWith('ackId')).success, true);
  }
  socket.terminate();
});

it('each of two secrets verifies an event, and a changed, old or unsigned one is rejected', async (t) => {
  const secrets = [newSecret(), newSecret()];
  let headers, body;
  const recorder = await listen(t, createServer(async (request, response) => {
    [headers, body] = [request.headers, await buffer(request)];
    response.end();
  }));
  await (await start(t, { secrets, backends: { backend: `http://${recorder}/` } })).connect('änn');
  const users = [];
  const statusOf = async (options, ...request) =>
    (await createHandler({ secrets, connect: ({ userId }) => void users.push(userId), ...options }).fetch(requestOf(...request))).status;
  const signedAt = (offset) => {
    const seconds = Math.floor(Date.now() / 1000) + offset;
    return { ...headers, 'webhook-timestamp': seconds, 'webhook-signature': new Webhook(secrets[0]).sign(headers['webhook-id'], new Date(seconds * 1000), body) };
  };

  for (const secret of secrets) {
    assert.equal(new Webhook(secret).verify(body, headers).posthorn.userId, 'änn');
    assert.equal(await statusOf({ secrets: [newSecret(), `${secret}\n`] }, { ...headers, 'posthorn-user-id': 'ben' }, body), 200);
  }
  assert.equal(await statusOf({}, signedAt(-60), body), 200);
  assert.throws(() => new Webhook(newSecret()).verify(body, headers));
  assert.equal(await statusOf({ secrets: newSecret() }, headers, body), 401);
  assert.equal(await statusOf({}, headers, String(body).replaceAll('änn', 'ben')), 401);
  const changed = ['webhook-id', 'webhook-timestamp', 'webhook-signature'].map((name) => ({ ...headers, [name]: 'v1,' }));
  for (const wrong of [{}, signedAt(-400), signedAt(400), ...changed]) assert.equal(await statusOf({}, wrong, body), 401);
  assert.deepEqual(users, ['änn', 'änn', 'änn']);
  for (const secrets of [undefined, '', [], 'whsec_']) assert.throws(() => createHandler({ secrets }), /posthorn secret/);

  const small = await listen(t, createServer(createHandler({ secrets, bodyBytesMax: 100 }).listener));
  assert.equal((await fetch(`http://${small}/`, { method: 'POST', body })).status, 413);
});
