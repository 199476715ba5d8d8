// Servers with scripted answers run the shared failure cases, and show the choice of nodes.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import dns from 'node:dns/promises';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import https from 'node:https';
import { json } from 'node:stream/consumers';
import { it } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { BatchError, Client, PosthornError } from 'posthorn-backend';

import { listen } from './support.js';

const { cases } = JSON.parse(readFileSync(new URL('../../failure-cases.json', import.meta.url)));
const STATUS = { unauthenticated: 401, permission_denied: 403, not_found: 404, resource_exhausted: 429, internal: 500, unavailable: 503, deadline_exceeded: 504 };
const room = { group: 'room' };
const CALLS = {
  message: (broker) => broker.publish(room, 1),
  post: (broker) => broker.post('id', 1),
  change: (broker) => broker.removeFromGroups({ user: 'ann' }, ['room']),
  read: (broker) => broker.values(room),
  once: (broker) => broker.call('AdminService/DrainNode'),
  batch: (broker, publishes) => broker.publishBatch(publishes.map(({ group, key }, message) => ({ to: { group }, key, message }))),
};
const dial = (nodes, settings) => new Client({ nodes, api: 'shop', stage: 'prod', attemptTimeoutMs: 20_000, ...settings });
const distinct = (values) => new Set(values).size;

function scripted(script, seen) {
  return async (request, response) => {
    if (request.method === 'HEAD') return response.end();
    const body = await json(request);
    const { fault, code, reason = '', pushback = '0', unknown_nodes, results } = script[seen.length] ?? {};
    seen.push({ ...body, headers: request.headers });
    if (fault === 'silence') return;
    if (fault === 'break') return request.socket.destroy();
    if (fault === 'proxy') return response.writeHead(502).end('<h1>Bad Gateway</h1>');
    if (code) response.writeHead(STATUS[code] ?? 400, { 'posthorn-reason': reason, 'grpc-retry-pushback-ms': pushback });
    const success = { reached: { unknownNodes: unknown_nodes }, values: [], results: results ?? body.publishes?.map(() => ({ code: 0 })) };
    response.end(JSON.stringify(code ? { code, message: 'scripted' } : success));
  };
}

function assertOutcome(outcome, { error, unknown = false }) {
  if (!error) return assert(!(outcome instanceof Error), outcome);
  assert(outcome instanceof PosthornError);
  assert.deepEqual([outcome.kind, outcome.isOutcomeUnknown], [error, unknown]);
}

for (const { name, call, nodes = 1, closed_ports = 0, settings = {}, publishes, script, expect } of cases) {
  it(name, async (t) => {
    const seen = [];
    const servers = Array.from({ length: nodes + closed_ports }, () => createServer(scripted(script, seen)));
    const addresses = await Promise.all(servers.map((server) => listen(t, server)));
    for (const server of servers.slice(nodes)) server.close();
    const { timeout_ms: timeoutMs, attempt_timeout_ms: attemptTimeoutMs = 20_000, change_timeout_ms: changeTimeoutMs = 20_000 } = settings;
    const began = performance.now();
    const outcome = await CALLS[call](dial(addresses, { timeoutMs, attemptTimeoutMs, changeTimeoutMs }), publishes).catch((error) => error);

    assert(performance.now() - began >= (expect.pause_ms ?? 0));
    assert.equal(seen.length, expect.attempts);
    assert(seen.every(({ headers }, index) => +headers['posthorn-attempt'] > +(seen[index - 1]?.headers['posthorn-attempt'] ?? 0)));
    if (expect.nodes) assert.equal(distinct(seen.map(({ headers }) => headers.host)), expect.nodes);
    if (expect.same_key) {
      const messages = seen.flatMap((request) => request.publishes ?? request);
      const keys = messages.map((message) => (call === 'change' ? message.headers['idempotency-key'] : message.idempotencyKey));
      assert(keys.every(Boolean));
      assert.equal(distinct(keys), publishes?.length ?? 1);
      assert.equal(distinct(keys.map((key, index) => key + messages[index].json)), distinct(keys));
    }
    if (call !== 'batch') return assertOutcome(outcome, expect);
    assert.deepEqual(seen.map((request) => request.publishes.map((publish) => +publish.json)), expect.sent);
    assert.equal(outcome instanceof BatchError, expect.results.some(({ error }) => error));
    assert.equal((outcome.results ?? outcome).length, publishes.length);
    expect.results.forEach((wanted, index) => assertOutcome((outcome.results ?? outcome)[index], wanted));
  });
}

it('a burst of calls needs few sockets', async (t) => {
  const seen = [];
  let sockets = 0;
  const broker = dial([await listen(t, createServer(scripted([], seen)).on('connection', () => sockets++))]);
  await Promise.all(Array.from({ length: 600 }, () => broker.publish(room, 1)));
  assert.equal(distinct(seen.map(({ idempotencyKey }) => idempotencyKey)), 600);
  assert(sockets < 520, `${sockets} sockets`);
});

it('a signal ends a call', async (t) => {
  const stop = new AbortController();
  const broker = dial([await listen(t, createServer(() => stop.abort()))]);
  await assert.rejects(broker.publish(room, 1, { signal: stop.signal }), { code: 'canceled', isOutcomeUnknown: true });
  await assert.rejects(broker.publish(room, 1, { signal: stop.signal }), { code: 'canceled', isOutcomeUnknown: false });
});

it('an audience avoids its node until that passes a check', async (t) => {
  const seen = [];
  const answer = scripted([{}, { fault: 'break' }], seen);
  let health = 503;
  const node = () => listen(t, createServer((request, response) => answer(request, request.method === 'HEAD' ? response.writeHead(health) : response)));
  const broker = dial([await node(), await node()]);
  const used = () => broker.publish(room, 1).then(() => seen.at(-1).headers.host);
  await used();
  await used();
  const failed = seen[1].headers.host;
  assert.notEqual(await used(), failed);
  health = 200;
  for (let turn = 0; (await used()) !== failed; await sleep(100)) assert(++turn < 300);
});

it('TLS checks the name of a node, and each attempt asks for the token', async (t) => {
  const request = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=nodes.test';
  const pem = execFileSync('openssl', request.split(' '), { stdio: 'pipe' });
  const seen = [];
  const [address, port] = (await listen(t, https.createServer({ key: pem, cert: pem }, scripted([{ fault: 'break' }], seen)))).split(':');
  t.mock.method(dns, 'lookup', async () => [{ address }]);
  const refused = { kind: 'unavailable', attempts: 1, isOutcomeUnknown: false };
  await assert.rejects(dial([`nodes.test:${port}`]).publish(room, 1), refused);
  await assert.rejects(dial([`other.test:${port}`], { tls: { ca: pem } }).publish(room, 1), refused);
  await dial([`nodes.test:${port}`], { tls: { ca: pem }, token: async () => `token-${seen.length}\n` }).publish(room, 1);
  assert.deepEqual(seen.map(({ headers }) => headers.authorization), ['Bearer token-0', 'Bearer token-1']);
});

it('mistakes reach no node', async (t) => {
  const seen = [];
  const nodes = [await listen(t, createServer(scripted([], seen)))];
  for (const audience of [{}, 'room', { user: undefined }, { user: '' }, { everyone: false }, { ...room, user: 'ann' }, { ...room, filter: 'x' }]) {
    await assert.rejects(dial(nodes).closeConnections(audience), /exactly one of/);
  }
  await assert.rejects(dial(nodes).publish(room, undefined), TypeError);
  await assert.rejects(dial(nodes).publish(room, 1, { where: 'x' }), /belongs in the audience/);
  await assert.rejects(dial(nodes).publishBatch([{ to: room, message: 1, except: [] }]), /belongs in the audience/);
  await assert.rejects(dial(nodes).addToGroups(room, ['a'], { where: 'x' }), /belongs in the audience/);
  await assert.rejects(dial(nodes).closeConnections(room, 4001), /options are an object/);
  await assert.rejects(dial(nodes).history(room, { last: 2 }).next(), /no option `last`/);
  await assert.rejects(dial(nodes, { token: () => new Promise(() => {}), timeoutMs: 50 }).publish(room, 1), /took too long/);
  assert.throws(() => dial(nodes, { timeoutMs: 120_000 }), /keys last two minutes/);
  assert.throws(() => dial([`ws://${nodes[0]}/dev`]), /host:port/);
  assert.deepEqual(seen, []);
});

it('a large batch gets more time', async (t) => {
  const seen = [];
  const broker = dial([await listen(t, createServer(scripted([], seen)))], { attemptTimeoutMs: 10_000, timeoutMs: 100_000 });
  await broker.publishBatch(Array(1000).fill({ to: room, message: 1 }));
  assert.equal(seen[0].headers['connect-timeout-ms'], '50000');
});
