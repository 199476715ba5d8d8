// An app on a phone goes to the background, changes its network, sleeps and is killed.
import assert from 'node:assert/strict';
import { after, describe } from 'node:test';

import { it } from './support/cases.js';
import { startCluster, tokenOf } from './support/cluster.js';
import { Driver } from './support/driver.js';
import { setValues } from './support/feed.js';
import { range, startUser, until } from './support/user.js';

const cluster = await startCluster();
after(() => cluster.stop());
const publish = (group, data) => cluster.publish(`@groups/${group}`, data);
const offer = (user, data) => cluster.publish(`@users/${user.name}`, data);
const closeCodes = (user) => user.events('$disconnect').map(({ code }) => code);
/** Such a client would not notice a dead socket by itself. */
const WITHOUT_PINGS = { pingAfterMs: 600_000 };

function startDriver(t) {
  const driver = new Driver();
  t.after(() => driver.kill());
  return driver;
}

async function pause(user) {
  user.client.pause();
  await until(() => [user.client.state, user.causes.at(-1)?.reason], ['waiting', 'Paused']);
}

/** Closes the client, and returns the positions that its app has stored. */
async function quit(user) {
  user.client.close();
  await until(() => closeCodes(user).length > 0);
  return user.stored;
}

describe('a pause', { concurrency: true }, () => {
  it('ends the connection at once, and resume continues all histories without a reset', async (t) => {
    const user = await startUser(t, cluster, { claims: { posthornGroups: 'kept-paused-token' } });
    const [kept, plain] = [user.join('kept-paused'), user.join('plain-paused')];
    await Promise.all([kept.joined, plain.joined]);
    await publish('kept-paused', 0);
    await until(() => kept.messages, [0]);
    await pause(user);
    await until(() => closeCodes(user), [1000]);
    await Promise.all([publish('kept-paused', 1), publish('kept-paused-token', 'token'), offer(user, 'user')]);
    for (const call of ['wake', 'networkChanged', 'pause']) user.client[call]();
    await assert.rejects(user.client.request('echo', 'late', { timeoutMs: 700 }), { code: 'not sent' });
    assert.deepEqual([user.proxy.attempts.length, user.tokens], [1, 1]);
    user.client.resume();
    user.client.resume();
    await until(() => [kept.messages, user.messages.toSorted(), plain.resets], [[0, 1], ['token', 'user'], ['plain-paused reconnected']]);
    await until(() => user.states, ['connecting', 'open', 'waiting', 'connecting', 'open']);
    assert.deepEqual([user.resets, kept.resets, user.errors, user.proxy.attempts.length], [[], [], [], 2]);
  });

  it('gives a reset if a group of the token has no history, and so does a later absence', async (t) => {
    for (const [posthornGroups, resets] of [[['plain-token'], 2], [[], 1]]) {
      const user = await startUser(t, cluster, { claims: { posthornGroups } });
      await user.settle();
      await pause(user);
      user.client.resume();
      await user.settle();
      await user.away();
      await until(() => user.resets, Array(resets).fill('reconnected'));
    }
  });

  it('gives a reset if the client had no socket, because a post may have waited for one', async (t) => {
    const user = await startUser(t, cluster, { ...WITHOUT_PINGS, patienceMs: 600_000 });
    await user.settle();
    const { connectionId } = user.client;
    user.proxy.stall(['up', 'down']);
    user.proxy.mode = 'stall';
    user.client.networkChanged();
    await cluster.publish(`@connections/${connectionId}`, 'waiting');
    await pause(user);
    user.proxy.mode = 'pass';
    user.client.resume();
    await until(() => [user.resets, user.messages], [['reconnected'], []]);
  });

  it('acknowledges the last message first', async (t) => {
    const user = await startUser(t, cluster, { onMessage: () => user.client.pause() });
    await user.hasSent({ type: 'sequenceAck', sequenceId: 1 });
    await offer(user, 'last');
    await until(() => user.proxy.closes, [1000]);
    assert.deepEqual(user.sent.at(-1), { type: 'sequenceAck', sequenceId: 2 });
  });

  it('fails a request on its way unless it may be repeated, and lets others wait', async (t) => {
    let hangs = true;
    const user = await startUser(t, cluster, { reply: ({ name }) => name && hangs && new Promise(() => {}) });
    const once = assert.rejects(user.client.request('echo', 'once'), { code: 'outcome unknown' });
    const repeated = user.client.request('echo', 'repeated', { repeat: true });
    await until(() => user.events('$default').length, 2);
    await pause(user);
    await once;
    hangs = false;
    const waiting = user.client.request('echo', 'waiting');
    user.client.resume();
    assert.deepEqual([await repeated, await waiting, user.events('$default').length], ['repeated', 'waiting', 4]);
  });

  it('ends the connection of a handshake whose answer is still on its way', async (t) => {
    const user = await startUser(t, cluster);
    user.proxy.delays = true;
    await until(() => user.events('$connect').length, 1);
    await pause(user);
    user.proxy.catchUp();
    await until(() => closeCodes(user), [1000]);
  });

  it('may come before the first connection, in an outage, and before close', async (t) => {
    const user = await startUser(t, cluster, { mode: 'refuse' });
    await pause(user);
    user.client.resume();
    await until(() => user.causes.at(-1).reason, 1006);
    await pause(user);
    user.proxy.mode = 'pass';
    user.client.resume();
    await user.open();
    await pause(user);
    user.client.close();
    user.client.resume();
    await assert.rejects(user.client.request('echo'), { message: 'not sent: the client is closed' });
    await until(() => user.client.state, 'closed');
    assert.equal(user.events('$connect').length, 1);
  });
});

it('a backend learns that a message has arrived, but not during a pause, after which it still arrives', async (t) => {
  const user = await startUser(t, cluster);
  const hasArrived = async (text) => !!(await cluster.insist('Publish', { userId: user.name }, { text, arrivalWaitMs: 8000 })).arrived;
  await user.settle();
  assert.equal(await hasArrived('first'), true);
  await pause(user);
  await until(() => closeCodes(user), [1000]);
  assert.equal(await hasArrived('second'), false);
  user.client.resume();
  await until(() => [user.messages, user.resets], [['first', 'second'], []]);
});

describe('a handler that fails', { concurrency: true }, () => {
  const hasArrived = async (user, text, arrivalWaitMs) => !!(await cluster.insist('Publish', { userId: user.name }, { text, arrivalWaitMs })).arrived;
  const isLocked = () => assert.fail('the database is locked');

  it('gets its message again before later ones, and the message arrives when it succeeds', async (t) => {
    let attempts = 0;
    const user = await startUser(t, cluster, { retryHandlers: true, store: () => (++attempts <= 2 ? isLocked() : null) });
    await user.settle();
    const arrival = hasArrived(user, 'first', 8000).then((arrived) => [arrived, attempts > 2]);
    await until(() => attempts > 0);
    const { position } = await offer(user, 'second');
    assert.deepEqual(await arrival, [true, true]);
    await until(() => [user.messages, user.stored.includes(position)], [['first', 'first', 'first', 'second'], true]);
    await until(() => user.errors.map(({ message }) => message), Array(2).fill('the database is locked'));
  });

  for (const end of ['killed', 'closed']) {
    it(`reports no arrival, and leaves its messages to the next process after it is ${end}`, async (t) => {
      const driver = startDriver(t);
      const group = `kept-failing-${end}`;
      const old = await startUser(t, cluster, { driver, retryHandlers: true, store: isLocked });
      const failing = old.join(group);
      await until(() => old.stored.includes(group));
      await publish(group, 'news');
      const arrival = hasArrived(old, 'first', 3000);
      await until(() => old.messages.length > 1 && failing.messages.length > 1);
      await offer(old, 'second');
      // A library may report its states behind the message that fails.
      old.client.pause();
      await until(() => closeCodes(old), [1000]);
      old.client.resume();
      await old.settle();
      if (end === 'closed') old.client.close();
      assert.equal(await arrival, false);
      await driver.kill();

      const user = await startUser(t, cluster, { name: old.name, positions: old.stored });
      const { messages } = user.join(group);
      await until(() => [user.messages, messages, user.resets], [['first', 'second'], ['news'], []]);
    });
  }

  it('gets none of the waiting messages after a change of the user', async (t) => {
    const group = 'kept-failing-shared';
    let name = 'failing-ann';
    let fail;
    let store = () => new Promise((_, reject) => (fail = reject));
    const user = await startUser(t, cluster, { name, token: () => tokenOf(name), retryHandlers: true, store: () => store() });
    const join = user.join(group);
    await join.joined;
    // At the change, the join's handler is running, and the client's waits for its next attempt.
    await publish(group, 'running');
    await until(() => fail !== undefined);
    store = isLocked;
    await offer(user, 'failing');
    await Promise.all([offer(user, 'waiting'), publish(group, 'waiting')]);
    await until(() => user.messages.length > 1 && user.received.filter((text) => text.includes('waiting')).length === 2);

    user.client.pause();
    await until(() => closeCodes(user), [1000]);
    name = 'failing-bob';
    user.client.resume();
    // The second answer is that to Bob's join.
    await until(() => user.received.filter((text) => JSON.parse(text).type === 'ack').length, 2);
    await user.settle();
    const attempts = user.messages.length;
    store = () => {};
    fail(new Error('the database is closed'));
    await publish(group, 'news');
    assert.equal(await hasArrived({ name }, 'for Bob', 20_000), true);
    await until(() => user.messages.includes('for Bob') && join.messages.includes('news'));
    assert.deepEqual([user.messages.slice(attempts), join.messages], [['for Bob'], ['running', 'news']]);
    assert.deepEqual([user.resets, join.resets], [['reconnected'], [`${group} reconnected`]]);
  });

  it('keeps its message when the connection is renewed for lack of progress', async (t) => {
    let store = isLocked;
    const user = await startUser(t, cluster, { retryHandlers: true, patienceMs: 1000, store: () => store() });
    await user.settle();
    assert.equal(await hasArrived(user, 'first', 2000), false);
    await until(() => closeCodes(user).includes(1000));
    const stored = [];
    store = () => void stored.push(user.messages.at(-1));
    await offer(user, 'second');
    await until(() => stored, ['first', 'second']);
  });
});

describe('a change of network', { concurrency: true }, () => {
  for (const [socket, directions] of [['dead', ['up', 'down']], ['still open', []]]) {
    it(`continues the connection at once, while the old socket is ${socket}`, async (t) => {
      const user = await startUser(t, cluster, { ...WITHOUT_PINGS, patienceMs: 600_000 });
      await user.settle();
      user.proxy.stall(directions);
      const reply = user.client.request('echo', 'once');
      for (const number of range(3)) await offer(user, number);
      user.client.networkChanged();
      assert.equal(await reply, 'once');
      await until(() => [user.messages, user.states], [range(3), ['connecting', 'open', 'connecting', 'open']]);
      assert.deepEqual([user.events('$connect').length, user.events('$default').length, closeCodes(user), user.resets], [1, 1, [], []]);
    });
  }

  it('gives up a handshake in the old network', async (t) => {
    const user = await startUser(t, cluster, { mode: 'stall', patienceMs: 600_000 });
    await until(() => user.urls.length, 1);
    user.proxy.mode = 'pass';
    user.client.networkChanged();
    await user.open();
  });
});

it('a process that sleeps finds its dead socket when it wakes, and misses nothing if its token has expired', async (t) => {
  const driver = startDriver(t);
  let seconds = 3;
  const short = await startUser(t, cluster, { ...WITHOUT_PINGS, driver, patienceMs: 2000 });
  await short.settle();
  const long = await startUser(t, cluster, { ...WITHOUT_PINGS, driver, token: (name) => tokenOf(name, { seconds }) });
  const group = long.join('kept-asleep');
  await Promise.all([group.joined, long.open()]);
  driver.signal('SIGSTOP');
  seconds = 600;
  short.proxy.stall();
  await Promise.all([offer(short, 0), publish('kept-asleep', 0)]);
  await until(() => closeCodes(long).length === long.events('$connect').length);
  await publish('kept-asleep', 1);
  driver.signal('SIGCONT');
  for (const { client } of [short, long]) client.wake();
  await until(() => [short.messages, group.messages], [[0], [0, 1]]);
  assert.deepEqual([short.events('$connect').length, short.resets, group.resets], [1, [], []]);
});

describe('stored positions', { concurrency: true }, () => {
  it('give a new process exactly the messages that the killed one has missed', async (t) => {
    const driver = startDriver(t);
    const claims = { posthornGroups: 'kept-killed-token' };
    const old = await startUser(t, cluster, { driver, claims });
    const publishAll = (data) => Promise.all([offer(old, `user ${data}`), publish('kept-killed-token', `token ${data}`), publish('kept-killed', data)]);
    await old.join('kept-killed').joined;
    assert.equal(await old.client.request('echo', 'old'), 'old');
    await publishAll(0);
    const handled = await publishAll(1);
    await until(() => handled.every(({ position }) => old.stored.includes(position)));
    await driver.kill();
    for (const number of [2, 3]) await publishAll(number);
    assert(!old.stored.includes(JSON.parse(old.received[0]).reconnectionToken), 'the reconnection token is stored');

    const user = await startUser(t, cluster, { name: old.name, claims, positions: old.stored });
    const group = user.join('kept-killed');
    assert.equal(await user.client.request('echo', 'new'), 'new');
    await publishAll(4);
    const from = (source) => user.messages.filter((text) => text.startsWith(source));
    await until(() => [from('user'), from('token'), group.messages], [['user 2', 'user 3', 'user 4'], ['token 2', 'token 3', 'token 4'], [2, 3, 4]]);
    assert.deepEqual([user.resets, group.resets, user.errors], [[], [], []]);
  });

  it('begin before the first message, and last until a group is joined', async (t) => {
    const first = await startUser(t, cluster);
    await first.join('kept-later').joined;
    await until(() => first.stored.includes('kept-later'));
    const positions = await quit(first);
    const [{ position }] = await Promise.all([offer(first, 'first'), publish('kept-later', 'missed')]);
    const second = await startUser(t, cluster, { name: first.name, positions });
    await until(() => [second.messages, second.stored.includes(position)], [['first'], true]);
    const third = await startUser(t, cluster, { name: first.name, positions: second.stored, mode: 'refuse' });
    await third.join('kept-later').leave();
    third.proxy.mode = 'pass';
    const group = third.join('kept-later');
    await until(() => group.messages, ['missed']);
    assert.deepEqual([second.resets, third.resets, group.resets, third.messages], [[], [], [], []]);
  });

  it('do not apply to a join with last, to latest values, or after a leave', async (t) => {
    const old = await startUser(t, cluster);
    const groups = ['kept-last', 'fleet-stored', 'kept-forgotten'];
    const values = new Map([['bus', 1]]);
    await setValues(cluster, 'fleet-stored', values);
    const joins = groups.map((group) => old.join(group, { hasValues: group === 'fleet-stored' }));
    await Promise.all(joins.map(({ joined }) => joined));
    const { position } = await publish('kept-last', 'seen');
    await until(joins[1].values, { all: values, isComplete: true });
    await joins[2].leave();
    await until(() => old.stored.includes(position) && !old.stored.includes('kept-forgotten'));
    const positions = await quit(old);
    await publish('kept-forgotten', 'missed');

    const user = await startUser(t, cluster, { name: old.name, positions });
    const [last, fleet, forgotten] = [user.join(groups[0], { last: 5 }), user.join(groups[1], { hasValues: true }), user.join(groups[2])];
    await forgotten.joined;
    await publish('kept-forgotten', 'live');
    await until(fleet.values, { all: values, isComplete: true });
    await until(() => [last.messages, forgotten.messages], [['seen'], ['live']]);
    assert.deepEqual([last.resets, fleet.resets, forgotten.resets], [[], [], []]);
  });

  it('continue the groups of the token, however many joins they name', async (t) => {
    const claims = { posthornGroups: 'kept-crowded-token' };
    const old = await startUser(t, cluster, { claims });
    await until(() => old.stored.includes('kept-crowded-token'));
    const groups = range(110).map((number) => `kept-crowd-${number}-join`);
    for (const group of groups) old.join(group);
    await until(() => groups.every((group) => old.stored.includes(group)));
    const positions = await quit(old);
    await publish('kept-crowded-token', 'missed');
    const user = await startUser(t, cluster, { name: old.name, claims, positions });
    await until(() => [user.messages, user.resets], [['missed'], []]);
  });

  it('give a reset if the history has dropped messages', async (t) => {
    const old = await startUser(t, cluster);
    old.join('short-stored');
    await until(() => old.stored.includes('short-stored'));
    const positions = await quit(old);
    for (const number of range(3)) await publish('short-stored', number);
    const group = (await startUser(t, cluster, { name: old.name, positions })).join('short-stored');
    await until(() => [group.resets, group.messages], [['short-stored expired'], [1, 2]]);
  });

  it('of another user are ignored, and replaced', async (t) => {
    const claims = { posthornGroups: 'kept-shared-token' };
    const old = await startUser(t, cluster, { claims });
    old.join('kept-shared');
    await until(() => /kept-shared-token/.test(old.stored) && /kept-shared(?!-)/.test(old.stored));
    const positions = await quit(old);
    await Promise.all([publish('kept-shared', 'old'), publish('kept-shared-token', 'old'), offer(old, 'private')]);
    const user = await startUser(t, cluster, { claims, positions });
    const group = user.join('kept-shared');
    assert.equal(await user.client.request('echo', 'mine'), 'mine');
    await group.joined;
    await Promise.all([publish('kept-shared', 'new'), publish('kept-shared-token', 'new')]);
    await until(() => [group.messages, user.messages, user.stored.includes(user.name)], [['new'], ['new'], true]);
    assert.deepEqual([user.resets, group.resets, user.errors], [[], [], []]);
  });

  it('that are corrupt give an error and a reset, and the client connects', async (t) => {
    const old = await startUser(t, cluster);
    await until(() => !!old.stored);
    const valid = await quit(old);
    const texts = [valid.slice(0, -5), valid.replace(/\d+\.[\w-]{22}/, '1.short'), '\0\0\0', 'null', '[]', '{}', '['.repeat(100_000)];
    await Promise.all(texts.map(async (positions) => {
      const user = await startUser(t, cluster, { name: old.name, positions });
      await until(() => [user.client.state, user.resets, user.errors.length, !!user.stored], ['open', ['moved'], 1, true]);
      assert.match(user.errors[0].message, /positions/);
    }));
  });
});
