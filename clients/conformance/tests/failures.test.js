// Through each failure of a socket or a node, the connection keeps its ID, and each message arrives once and in order.
import assert from 'node:assert/strict';
import { after } from 'node:test';

import { it } from './support/cases.js';
import { startCluster } from './support/cluster.js';
import { range, startUser, until } from './support/user.js';

const cluster = await startCluster(3);
after(() => cluster.stop());
/** Node 0 is the one that fails. */
const HEALTHY = [1, 2];

/** Publishes to the user and to a group before, during and after `fail`. Each attempt but the first goes to a healthy node. */
async function survive(t, fail, { hasProxy } = {}) {
  let attempts = 0;
  let hasFailed = false;
  const url = () => `http://${cluster.hosts[hasFailed ? HEALTHY[attempts++ % 2] : 0]}/client/hubs/app`;
  const user = await startUser(t, cluster, { url: hasProxy ? undefined : url, pingAfterMs: 500, patienceMs: 3000 });
  const kept = user.join(`kept-${user.name}`);
  const plain = user.join(`plain-${user.name}`);
  await Promise.all([kept.joined, plain.joined, user.open()]);
  const { connectionId } = user.client;
  let count = 0;
  async function publish() {
    const audiences = [{ userId: user.name }, { group: `kept-${user.name}` }];
    await Promise.all(audiences.map((audience) => cluster.insist('Publish', audience, { text: `${count}` }, HEALTHY)));
    count++;
  }
  await Promise.all([publish(), cluster.publish(`@groups/plain-${user.name}`, 'before')]);
  await until(() => plain.messages, ['before']);
  await until(() => cluster.hasStandby(connectionId));
  await until(cluster.hasTwoCopies);

  const before = user.states.length;
  let isBack = false;
  t.after(() => (isBack = true));
  const publishing = (async () => {
    while (!isBack) await publish();
    await publish();
  })();
  await until(() => count > 5);
  hasFailed = true;
  await fail(user);
  await until(() => user.states.length > before && user.client.state, 'open');
  isBack = true;
  await publishing;
  await cluster.publish(`@groups/plain-${user.name}`, 'after');
  const all = range(count).map(String);
  await until(() => [user.messages, kept.messages, plain.messages], [all, all, ['before', 'after']]);
  assert.deepEqual([user.client.connectionId, user.events('$connect').length], [connectionId, 1]);
  assert.deepEqual([user.resets, kept.resets, plain.resets], [[], [], []]);
}

/** Only a node that was restarted can be drained. */
async function restart() {
  await cluster.restart(0);
  await until(() => cluster.isReady(0));
}

it('a connection survives a cut socket', (t) => survive(t, ({ proxy }) => proxy.cut(), { hasProxy: true }));

it('a connection survives a killed node, and then a drained one', async (t) => {
  await survive(t, () => cluster.kill(0));
  await restart();
  await survive(t, () => cluster.drain(0));
  await restart();
});

it('a connection survives a frozen node', (t) => survive(t, () => cluster.kill(0, 'SIGSTOP')));
