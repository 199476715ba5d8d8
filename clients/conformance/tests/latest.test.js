// The latest value of each key, and the parts of a chat that need no history.
import assert from 'node:assert/strict';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { it } from './support/cases.js';
import { startCluster } from './support/cluster.js';
import { setValues } from './support/feed.js';
import { range, seeded, startUser, until } from './support/user.js';

const cluster = await startCluster(3);
after(() => cluster.stop());

const watch = (user, group, more) => user.join(group, { hasValues: true, ...more });
const hasValues = (join, all) => until(async () => (await join.values()).all, all);

/** Waits for as long as the client makes progress. Each look at a large map takes time from the client, so it looks seldom. */
async function reachesValues(join, values) {
  let wrong = Infinity;
  async function countWrong() {
    await sleep(200);
    const all = (await join.values()).all ?? new Map();
    const keys = new Set([...values.keys(), ...all.keys()]);
    return [...keys].filter((key) => all.get(key) !== values.get(key)).length;
  }
  let stalled = 0;
  while (wrong > 0) {
    const now = await countWrong();
    stalled = now < wrong ? 0 : stalled + 1;
    wrong = Math.min(wrong, now);
    assert.ok(stalled < 150, `${now} keys stay wrong`);
  }
}

it('each join gets the whole map, also an empty one, and after a leave or a deletion', async (t) => {
  const user = await startUser(t, cluster);
  const first = watch(user, 'fleet-small');
  await until(first.values, { all: new Map(), isComplete: true });
  const values = new Map([['__proto__', 1], ['ü\n', { a: false }]]);
  await setValues(cluster, 'fleet-small', values);
  await hasValues(first, values);
  const second = watch(user, 'fleet-small');
  await hasValues(second, values);
  for (const join of [first, second]) join.leave();
  const third = watch(user, 'fleet-small');
  await hasValues(third, values);
  await user.away(() => cluster.call('DeleteHistory', { group: 'fleet-small' }));
  await hasValues(third, new Map());
  assert.deepEqual([first.resets, third.resets, third.errors], [[], [], []]);
});

it('a consent allows sending until the leave, and a transient message is not kept', async (t) => {
  const writer = await startUser(t, cluster, { reply: ({ body }) => ({ headers: { 'Posthorn-May-Send': `${/kept-typing/.test(body)}` } }) });
  const [room, other] = [writer.join('kept-typing'), writer.join('kept-other')];
  await Promise.all([room.joined, other.joined]);
  await writer.client.sendToGroup('kept-typing', 'typing', { transient: true });
  await writer.client.sendToGroup('kept-typing', 'hello');
  await until(() => room.messages, ['typing', 'hello']);
  assert.deepEqual((await cluster.call('ReadHistory', { group: 'kept-typing' })).messages.map(({ text }) => text), ['hello']);
  await cluster.call('RemoveFromGroups', { userId: writer.name }, { groups: ['kept-typing'] });
  for (const group of ['kept-typing', 'kept-other']) await assert.rejects(writer.client.sendToGroup(group, 'no'), { reason: 'Forbidden' });
});

it('who is online has the named claims and tags, and no others', async (t) => {
  const [watcher, named] = [await startUser(t, cluster), await startUser(t, cluster, { mode: 'refuse', claims: { name: 'Ü, "x"', email: 'secret' } })];
  Object.assign(named.proxy, { target: () => cluster.hosts[1], mode: 'pass' });
  let shown;
  watcher.join('room-names', { onOnline: (_users, _count, _group, data) => (shown = data) });
  named.join('room-names');
  await until(() => shown, new Map([[named.name, { name: 'Ü, "x"' }]]));
  await cluster.call('SetTags', { userId: named.name }, { tags: { name: 'Other', mood: 'busy', plan: 'secret' } });
  await until(() => shown, new Map([[named.name, { name: 'Other', mood: 'busy' }]]));
});

it('10,000 keys reach clients of all speeds while each node is killed, and no value goes back', async (t) => {
  const [random, values, readers, wentBack] = [seeded('latest'), new Map(range(10_000).map((key) => [`k${key}`, 0])), [], []];
  await setValues(cluster, 'fleet-large', values);
  let isFeeding = true;
  t.after(() => (isFeeding = false));
  const feeding = (async () => {
    for (let round = 1; isFeeding; round++, await sleep(100)) {
      const changes = new Map(range(100).map(() => [`k${random(random(2) ? 50 : 10_000)}`, random(5) ? round : undefined]));
      await setValues(cluster, 'fleet-large', changes);
      for (const [key, value] of changes) values[value ? 'set' : 'delete'](key, value);
    }
  })();
  async function addReader(bytesPerMs) {
    const [user, newest] = [await startUser(t, cluster), new Map()];
    let turn = readers.length;
    Object.assign(user.proxy, { bytesPerMs, target: () => cluster.hosts[turn++ % 3] });
    const onMessage = (value, { key, removed }) => {
      if (!removed && value < newest.get(key)) wentBack.push([key, newest.get(key), value]);
      newest.set(key, removed ? Math.floor(newest.get(key)) + 0.5 : value);
    };
    readers.push(Object.assign(watch(user, 'fleet-large', { onMessage }), { user }));
    await readers.at(-1).joined;
  }
  for (const bytesPerMs of [Infinity, 200, 8]) await addReader(bytesPerMs);
  for (const node of range(3)) {
    await until(cluster.hasTwoCopies);
    cluster.kill(node);
    await addReader([30, Infinity, 100][node]);
    await cluster.restart(node);
    await until(() => cluster.isReady(node));
    // A slow reader may still be reading from the killed node. `away` needs a socket that reaches the connection.
    await readers[node].user.client.request('mirror', 'alive', { repeat: true, timeoutMs: 60_000 });
    await readers[node].user.away();
    readers[random(readers.length)].user.proxy.cut();
    await sleep(2500);
  }
  isFeeding = false;
  await feeding;
  for (const { user } of readers) user.proxy.bytesPerMs = Infinity;
  for (const reader of readers) await reachesValues(reader, values);
  assert.deepEqual(wentBack, []);
});
