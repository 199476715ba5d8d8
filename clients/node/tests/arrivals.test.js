// Publishes that wait until a device has acknowledged them.
import assert from 'node:assert/strict';
import { on } from 'node:events';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { it } from 'node:test';

import { Client } from 'posthorn-backend';
import { WebSocket } from 'ws';

import { listen, start } from './support.js';

const ann = { user: 'courier-ann' };
const wait = { arrivalWaitMs: 20_000 };

/** Returns a function that reads messages, and acknowledges them. */
async function connectPhone(t, { nodes, token }) {
  const socket = new WebSocket(nodes[0].hubUrl, ['json.reliable.webpubsub.azure.v1', `bearer.${token(ann.user)}`]);
  t.after(() => socket.terminate());
  const frames = on(socket, 'message');
  await frames.next();
  return async (count) => {
    let frame;
    for (let read = 0; read < count; read++) frame = JSON.parse((await frames.next()).value[0]);
    socket.send(JSON.stringify({ type: 'sequenceAck', sequenceId: frame.sequenceId }));
  };
}

it('a publish learns whether it has arrived', async (t) => {
  const cluster = await start(t);
  const { broker, config } = cluster;
  const acknowledge = await connectPhone(t, cluster);
  const [result] = await Promise.all([broker.publish(ann, 'job', wait), acknowledge(1)]);
  assert.equal(result.arrived, true);
  const batch = broker.publishBatch([ann, { user: 'courier-away' }].map((to) => ({ to, message: 'job', ...wait })));
  await acknowledge(1);
  assert.deepEqual((await batch).map(({ arrived }) => arrived), [true, false]);

  // The wait outlasts the timeout of an attempt. Timers count whole milliseconds.
  const began = performance.now();
  assert.equal((await new Client({ ...config, attemptTimeoutMs: 500 }).publish(ann, 'job', { arrivalWaitMs: 800 })).arrived, false);
  assert(performance.now() - began >= 799);
});

it('a node of 0.5.0 gets the publish without the wait', async (t) => {
  const published = [];
  const node = await listen(t, createServer(async (request, response) => {
    const body = await json(request);
    const { arrivalWaitMs, json: message } = body.publishes?.[0] ?? body;
    if (arrivalWaitMs) return response.writeHead(400).end(JSON.stringify({ code: 'invalid_argument', message: "request: unrecognized field name 'arrivalWaitMs'" }));
    published.push(message);
    response.end(JSON.stringify({ reached: {}, results: [{ code: 0 }] }));
  }));
  const broker = new Client({ nodes: [node], api: 'shop', stage: 'prod', attemptTimeoutMs: 20_000 });
  const results = [await broker.publish(ann, 1, wait), ...(await broker.publishBatch([{ to: ann, message: 2, ...wait }]))];
  assert.deepEqual([published, results.map(({ arrived }) => arrived)], [['1', '2'], [false, false]]);
});

it('waiting publishes hold up no other call', async (t) => {
  const cluster = await start(t);
  const acknowledge = await connectPhone(t, cluster);
  const offers = Array.from({ length: 256 }, () => cluster.broker.publish(ann, 'job', wait));
  await cluster.broker.publish(ann, 'ordinary');
  await acknowledge(offers.length + 1);
  assert((await Promise.all(offers)).every(({ arrived }) => arrived));
});
