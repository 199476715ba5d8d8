// After any end of a membership or a connection, a client has each accepted message, or knows that it has not.
// `ENDINGS` sets the number of rounds under faults.
import assert from 'node:assert/strict';
import { after, describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { countOf, it } from './support/cases.js';
import { startCluster, tokenOf } from './support/cluster.js';
import { recordFaults } from './support/faults.js';
import { range, seeded, startUser, until } from './support/user.js';

const ROUNDS = Number(process.env.ENDINGS ?? countOf({ full: 300, quick: 100 }));
const NODES = range(3);
const cluster = await startCluster(NODES.length);
after(() => cluster.stop());
const { insist } = cluster;
const random = seeded('endings');
let groups = 0;
const newGroup = () => `kept-${groups++}`;

async function startMember(t, options) {
  const removed = [];
  const user = await startUser(t, cluster, { onRemoved: (group) => removed.push(group), ...options });
  return Object.assign(user, { removed, begins: [performance.now()] });
}

async function restart(node) {
  await cluster.restart(node);
  await until(() => cluster.isReady(node));
}

describe('a client', () => {
  it('that is away during a final close is told that it has missed a message, also by a node that has restarted since', async (t) => {
    const group = newGroup();
    const [missing, complete] = await Promise.all([[group], []].map((posthornGroups) => startMember(t, { claims: { posthornGroups } })));
    await Promise.all([missing.open(), complete.open()]);
    const joined = missing.join(group);
    await joined.joined;
    await insist('Publish', { userId: complete.name }, { text: 'first' });
    await until(() => complete.messages, ['first']);
    for (const { proxy } of [missing, complete]) Object.assign(proxy, { mode: 'refuse', target: () => cluster.hosts[2] }).cut();
    await insist('Publish', { group }, { text: 'last' });
    await Promise.all([missing, complete].map(({ name }) => insist('CloseConnections', { userId: name }, { closeCode: 4001 })));
    await until(() => [missing, complete].map((user) => user.events('$disconnect').length), [1, 1]);
    cluster.kill(2);
    await restart(2);
    for (const user of [missing, complete]) {
      user.proxy.mode = 'pass';
      user.client.wake();
      await until(() => user.client.state, 'closed');
      assert.equal(user.causes.at(-1).reason, 4001);
    }
    await until(() => [missing.resets, joined.resets, complete.resets], [['closed'], [`${group} closed`], []]);
  });

  it('gets a last message that its frozen node has missed, before it is removed', async (t) => {
    const names = range(20).map(newGroup);
    const users = await Promise.all(names.map((group) => startMember(t, { claims: { posthornGroups: group } })));
    for (const user of users) {
      await user.open();
      await until(() => cluster.hasStandby(user.client.connectionId));
      user.proxy.target = () => cluster.hosts[1];
    }
    await until(cluster.hasTwoCopies);
    cluster.kill(0, 'SIGSTOP');
    await Promise.all(users.map(async (user, index) => {
      await insist('Publish', { group: names[index] }, { text: 'last' }, [1, 2]);
      await insist('RemoveFromGroups', { userId: user.name }, { groups: [names[index]] }, [1, 2]);
    }));
    cluster.kill(0);
    await until(() => users.map(({ removed }) => removed), names.map((group) => [group]));
    assert.deepEqual(users.map(({ messages }) => messages), users.map(() => ['last']));
    await restart(0);
    await until(cluster.hasTwoCopies);
  });
});

it('no end hides a missed message, while nodes are killed, frozen and drained and sockets are cut', async (t) => {
  const seen = {};
  const faults = { kill: 0, freeze: 0, drain: 0 };
  const leaves = { clean: 0, inDoubt: 0 };
  const disturbances = recordFaults(t);
  let rounds = 0;
  let roundsWithoutExcuse = 0;
  let hasFailed = false;
  const goesOn = () => !hasFailed && (rounds < ROUNDS || Object.values(faults).includes(0));
  const reconnections = (user) => user.resets.filter((reset) => reset === 'reconnected').length;

  function mayCut(user) {
    if (random(4)) return;
    user.proxy.cut();
    user.wasCut = true;
  }

  /** Whether something has happened that allows a reset or a new connection. */
  function mayLose(kind, user) {
    // After these two ends, a client that was away cannot catch up.
    if (user.wasCut && ['leave', 'final close'].includes(kind)) return true;
    // The token's group is as old as the client. Otherwise, the round before has shown that the connection works.
    const isOfToken = ['final close', 'close', 'expiry'].includes(kind);
    return disturbances.anySince(user.begins.at(isOfToken ? 0 : -2));
  }

  /** `end` returns a function that tells whether the client has seen the end. */
  async function round(kind, user, group, end) {
    const before = user.connections;
    const isNew = () => reconnections(user) > before;
    mayCut(user);
    const { reached } = await insist('Publish', { group }, { text: group });
    mayCut(user);
    const hasEnded = await end();
    await until(() => hasEnded() || isNew());
    // The library passes nothing on after the client's own leave.
    const wasSent = (what) => kind === 'leave' && user.received.some((frame) => frame.includes(`"${group}"`) && frame.includes(what));
    const outcomes = () => ({
      message: user.messages.includes(group) || wasSent('"from":"group"'),
      reset: user.resets.some((reset) => reset.startsWith(`${group} `) || reset === 'closed') || wasSent('"reset"'),
      'new connection': isNew(),
      // Such a publish may reach the client's node only after its leave.
      'left first': kind === 'leave' && reached.unknownNodes > 0,
    });
    const findOutcome = () => Object.entries(outcomes()).find(([, applies]) => applies)?.[0];
    // A driver may report the state before the last message.
    if (kind === 'final close') await until(() => !!findOutcome()).catch(() => {});
    const outcome = findOutcome();
    assert(outcome, `${kind}: ${user.name} lacks the message of ${group}, and is not told. It got:\n${user.received.slice(-8).join('\n')}`);
    if (!mayLose(kind, user)) {
      // Histories move back to a node for seconds after it is ready. A leave does not wait to learn whether a moved one has more.
      const mayDoubt = kind === 'leave';
      if (mayDoubt) leaves[outcomes().reset ? 'inDoubt' : 'clean']++;
      assert(outcome === 'message' && (mayDoubt || !outcomes().reset), `${kind}: no fault explains ${JSON.stringify(outcomes())} for ${group}. ${user.name} got:\n${user.received.slice(-8).join('\n')}`);
      roundsWithoutExcuse++;
    }
    seen[`${kind}: ${outcome}`] = (seen[`${kind}: ${outcome}`] ?? 0) + 1;
    rounds++;
  }

  async function begin(user) {
    user.begins.push(performance.now());
    user.wasCut = false;
    await user.open();
    user.connections = reconnections(user);
  }

  async function endMembership(user) {
    await begin(user);
    const group = newGroup();
    const kind = ['removal of a user', 'removal of a group', 'leave'][random(3)];
    if (kind === 'leave') {
      const membership = user.join(group, { onMessage: (data) => user.messages.push(data), onReset: ({ reason }) => user.resets.push(`${group} ${reason}`) });
      // The join fails if `$mayJoin` was interrupted.
      if (!(await membership.joined)) return;
      return round(kind, user, group, () => {
        membership.leave();
        return () => user.received.some((frame) => frame.includes(`"${group}"`) && frame.includes('"left"'));
      });
    }
    await insist('AddToGroups', { userId: user.name }, { groups: [group] });
    await round(kind, user, group, async () => {
      await insist('RemoveFromGroups', kind === 'removal of a user' ? { userId: user.name } : { group }, { groups: [group] });
      return () => user.removed.includes(group);
    });
  }

  async function live() {
    const group = newGroup();
    const kind = ['final close', 'final close', 'close', 'expiry'][random(4)];
    const expiresAt = Date.now() + 3000;
    const token = async (name, calls) => {
      if (kind === 'expiry' && calls) await sleep(expiresAt + 1500 - Date.now());
      return tokenOf(name, { posthornGroups: group, seconds: kind === 'expiry' && !calls ? 3 : 600 });
    };
    const user = await startMember(t, { token });
    user.proxy.target = () => cluster.hosts[random(NODES.length)];
    for (let count = kind === 'expiry' ? 0 : random(8); count > 0; count--) await endMembership(user);
    await begin(user);
    // From now on, the client has a position.
    await until(() => new RegExp(`${group}\\b`).test(user.stored));
    if (kind === 'expiry') await sleep(expiresAt - Date.now() + random(1000));
    await round(kind, user, group, async () => {
      if (kind !== 'expiry') await insist('CloseConnections', { userId: user.name }, { closeCode: kind === 'close' ? 1012 : 1000 });
      if (kind === 'final close') return () => user.client.state === 'closed';
      // A new connection is no excuse here, because it continues at the client's position.
      await until(() => user.messages.includes(group) || user.resets.some((reset) => reset.startsWith(`${group} `)));
      return () => true;
    });
    user.client.close();
    user.proxy.stop();
  }

  async function disturb() {
    // Only a node that this test has started can be drained.
    const restarted = new Set();
    for (let count = 0; goesOn(); count++) {
      await sleep(2000 + random(4000));
      const fault = Object.keys(faults)[count % 3];
      const node = fault === 'drain' ? [...restarted][random(restarted.size)] : random(NODES.length);
      await disturbances.during(async () => {
        if (fault === 'freeze') {
          cluster.kill(node, 'SIGSTOP');
          await sleep(600 + random(6000));
          cluster.kill(node, 'SIGCONT');
          await until(() => cluster.isReady(node));
        } else {
          await (fault === 'kill' ? cluster.kill(node) : cluster.drain(node));
          await restart(node);
          restarted.add(node);
        }
      });
      faults[fault]++;
    }
  }

  const stop = (error) => {
    hasFailed = true;
    throw error;
  };
  const lives = range(ROUNDS > 1000 ? 48 : 12).map(async () => {
    while (goesOn()) await live();
  });
  await Promise.all([disturb(), ...lives].map((work) => work.catch(stop)));
  t.diagnostic(JSON.stringify({ rounds, roundsWithoutExcuse, leaves, faults, ...Object.fromEntries(Object.entries(seen).sort()) }));
  await until(cluster.hasTwoCopies);
  const delivered = Object.entries(seen).filter(([name]) => name.endsWith('message'));
  assert.equal(delivered.length, 6, 'each kind of end has delivered messages');
  assert(leaves.inDoubt <= 2 + leaves.clean / 10, `too many leaves have had a needless reset: ${JSON.stringify(leaves)}`);
});
