// Repeated requests have one effect at the manual's backend, while nodes and sockets fail.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { countOf, it } from './support/cases.js';
import { startCluster } from './support/cluster.js';
import { range, seeded, startUser, until } from './support/user.js';

const REQUESTS = countOf({ full: 10_000, quick: 1800 });
const folder = mkdtempSync(join(tmpdir(), 'posthorn-orders-'));
const database = join(folder, 'orders.db');
const backend = spawn('python3', [join(import.meta.dirname, '../../../docs/examples/orders.py'), database, '0']);
let calls = 0;
createInterface(backend.stderr).on('line', (line) => (calls += line.includes('"POST ')));
const [url] = await once(createInterface(backend.stdout), 'line');
const cluster = await startCluster(3, (api) =>
  api
    .replace('routes:', 'routes:\n      order: { target: integrations/orders, route_response_selection_expression: $default }')
    .replace('integrations:', `integrations:\n      orders: { integration_type: HTTP_EVENT, integration_uri: "${url}" }`));
after(async () => {
  backend.kill();
  await cluster.stop();
  rmSync(folder, { recursive: true });
});

/** Each further socket goes to the next node. */
async function startRoaming(t, options) {
  const user = await startUser(t, cluster, { pingAfterMs: 1000, patienceMs: 2000, ...options });
  await user.open();
  let node = 0;
  user.proxy.target = () => cluster.hosts[++node % 3];
  await until(() => cluster.hasStandby(user.client.connectionId));
  return user;
}

async function restart(node, edit) {
  await cluster.restart(node, edit);
  await until(() => cluster.isReady(node));
}

it('after a kill, a request is repeated or fails without waiting for its time limit', async (t) => {
  let hangs = true;
  const user = await startRoaming(t, { reply: ({ name }) => name && hangs && new Promise(() => {}) });
  const both = (data) => [true, false].map((repeat) => user.client.request('echo', data, { repeat, timeoutMs: 600_000 }).catch(({ code }) => code));
  const replies = both('arrived');
  await until(() => user.events('$default').length, 2);
  user.proxy.stall(['up']);
  replies.push(...both('lost'));
  await until(() => user.sent.filter(({ data }) => data === 'lost').length, 2);
  hangs = false;
  cluster.kill(0);
  const began = performance.now();
  assert.deepEqual(await Promise.all(replies), ['arrived', 'outcome unknown', 'lost', 'outcome unknown']);
  t.diagnostic(`answered ${Math.round(performance.now() - began)} ms after the kill`);
  await restart(0, (config) => config.replace(/^drain:\n/m, '$&  close_code: 4000\n'));
});

it("a drain with a backend's close code does not end the client", async (t) => {
  const user = await startRoaming(t);
  const stopped = cluster.drain(0);
  await until(() => user.states.length > 2);
  await Promise.all([user.settle(), stopped]);
  await restart(0);
});

it('each of thousands of requests has one row and one reply', async (t) => {
  const [random, replies] = [seeded(0), []];
  const users = await Promise.all(range(10).map(() => startRoaming(t)));
  const faults = range(3).flatMap((node) => [
    async () => {
      cluster.kill(node);
      await sleep(1000);
      await restart(node);
    },
    async () => {
      const next = (node + 1) % 3;
      cluster.kill(next, 'SIGSTOP');
      await sleep([1000, 7000, 3000][node]);
      cluster.kill(next, 'SIGCONT');
      await until(() => cluster.isReady(next));
    },
  ]);
  let sent = 0;
  for (const [index, fault] of faults.entries()) {
    const [first, end] = [sent, Math.round((REQUESTS * (index + 1)) / faults.length)];
    const workers = [...users, ...users, ...users].map(async ({ client, proxy }) => {
      while (sent < end) {
        const item = `item ${sent++}`;
        if (!random(200)) setTimeout(() => proxy.cut(), random(10));
        const reply = await client.request('order', item, { repeat: true, timeoutMs: 120_000 });
        assert.equal(reply.item, item);
        replies.push([reply.order, item]);
      }
    });
    await Promise.all([...workers, until(() => sent > first + REQUESTS * 0.03).then(fault)]);
  }
  const script = 'import json, sqlite3, sys; print(json.dumps(sqlite3.connect(sys.argv[1]).execute("SELECT id, item FROM orders ORDER BY id").fetchall()))';
  assert.deepEqual(JSON.parse(execFileSync('python3', ['-c', script, database])), replies.sort(([one], [other]) => one - other));
  t.diagnostic(`${calls} calls of the backend`);
  assert(replies.length === REQUESTS && calls > REQUESTS, 'nothing was repeated');
});
