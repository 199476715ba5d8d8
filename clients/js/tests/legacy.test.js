// With the stage's `legacy`, a page and a backend of release 0.4 get the results of that release. Without it, they are told.
//
// The page loads its library from the node. If `BINARY_OF_RELEASE_0_4_0` has a path, it also runs at a node of that release.
import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { WebSocket } from 'ws';

import { startCluster, tokenOf } from '../../conformance/tests/support/cluster.js';
import { until } from './support/user.js';

// Each cluster adds two listeners for the exit.
process.setMaxListeners(30);
let pages = 0;

async function start(t, edit, binary) {
  const cluster = await startCluster(1, edit, binary);
  t.after(() => cluster.stop());
  const served = await (await fetch(`http://${cluster.hosts[0]}/client/posthorn.js`)).text();
  return { ...cluster, library: await import(`data:text/javascript,${encodeURIComponent(served)}`) };
}

const startWith = (t, names) => start(t, (api) => api.replace('clients: [hub]', `clients: [hub]\n        legacy: [${names}]`));

/** `calls` has what the page's callbacks have got. `seen` waits for all that the node has sent so far. */
function openPage(t, cluster, { claims, reply } = {}) {
  const name = `page-${pages++}`;
  const calls = [];
  const handlers = (owner) => ({ onMessage: (data) => calls.push([owner, data]), onError: ({ reason }) => calls.push([`${owner} error`, reason]) });
  cluster.replies.set(name, reply);
  const client = cluster.library.connect(`ws://${cluster.hosts[0]}/client/hubs/app`, { WebSocket, token: () => tokenOf(name, claims), ...handlers('client') });
  t.after(() => client.close());
  return { name, client, join: (group) => client.join(group, handlers('join')), seen: () => client.request('mirror').then(() => calls) };
}

const bytesOf = (text) => new TextEncoder().encode(text);

/** For each behaviour: a program, its results in release 0.4 and today, and the warnings in the list of failures or the console. */
const PROGRAMS = {
  guessed_reply_types: {
    async run(t, cluster) {
      const replies = [['text/plain; charset=utf-8', '42\n'], ['text/html', 'false'], ['text/plain', '"a"'], ['application/json', 'null'], ['image/png', 'png']];
      const reply = ({ name, body }) => name && { headers: { 'content-type': replies[body][0] }, body: replies[body][1] };
      const { client } = openPage(t, cluster, { reply });
      return Promise.all(replies.map((_, index) => client.request('ask', index)));
    },
    former: [42, false, 'a', 'null', 'png'],
    current: ['42\n', 'false', '"a"', undefined, bytesOf('png')],
    warnings: [/labelled as text.*guessed_reply_types/, /`null`.*guessed_reply_types/],
  },
  publishes_as_text: {
    async run(t, cluster) {
      const page = openPage(t, cluster);
      await page.seen();
      const statuses = [];
      for (const [type, body] of [['application/ld+json', '{"a":1}'], ['application/merge-patch+json', 'null'], ['application/stream+json', '1 2'], ['image/png', 'png'], ['application/json', '[1]']]) {
        const response = await fetch(`http://${cluster.apiHost}/prod/@users/${page.name}`, { method: 'POST', headers: { 'content-type': type }, body });
        statuses.push(response.status);
      }
      return [statuses, (await page.seen()).map(([, data]) => data)];
    },
    former: [[200, 200, 200, 200, 200], ['{"a":1}', 'null', '1 2', 'png', [1]]],
    current: [[200, 200, 400, 200, 200], [{ a: 1 }, 'null', bytesOf('png'), [1]]],
    warnings: [],
  },
  connect_redirects: {
    run(_, cluster) {
      cluster.replies.set('moved', () => ({ status: 307, headers: { location: '/elsewhere' } }));
      const socket = new WebSocket(`ws://${cluster.hosts[0]}/client/hubs/app?access_token=${tokenOf('moved')}`, 'json.webpubsub.azure.v1');
      return new Promise((resolve) => socket.on('unexpected-response', (_, response) => resolve([response.resume().statusCode, response.headers.location])));
    },
    former: [307, '/elsewhere'],
    current: [502, undefined],
    warnings: [/"status":307/],
  },
  replies_to_send: {
    async run(t, cluster) {
      const page = openPage(t, cluster);
      await page.client.send('echo', { item: 7 });
      await page.client.send('note', 'one way');
      await page.client.send('mirror', Uint8Array.of(255));
      await page.client.request('echo', 'for the promise');
      return page.seen();
    },
    former: [['client', { item: 7 }], ['client', Uint8Array.of(255)]],
    current: [],
    warnings: [/send drops its reply.*replies_to_send/],
  },
  joins_outlive_removals: {
    async run(t, cluster) {
      const page = openPage(t, cluster);
      await page.join('muted').joined;
      await cluster.call('RemoveFromGroups', { userId: page.name }, { groups: ['muted'] });
      await cluster.publish('@groups/muted', 'removed');
      await cluster.call('AddToGroups', { userId: page.name }, { groups: ['muted'] });
      await cluster.publish('@groups/muted', 'added');
      return page.seen();
    },
    former: [['join', 'added']],
    current: [['join error', 'Removed'], ['client', 'added']],
    warnings: [],
  },
  leave_ends_grants: {
    async run(t, cluster) {
      const results = [];
      for (const posthornRoles of ['', 'webpubsub.joinLeaveGroup']) {
        const page = openPage(t, cluster, { claims: { posthornGroups: 'by-token', posthornRoles } });
        await page.seen();
        await cluster.call('AddToGroups', { userId: page.name }, { groups: ['by-call'] });
        for (const group of ['by-token', 'by-call']) {
          const join = page.join(group);
          await join.joined;
          join.leave();
          // Its answer follows that of the leave.
          await page.join(`after-${group}`).joined;
          await cluster.publish(`@groups/${group}`, group);
        }
        results.push((await page.seen()).map(([, data]) => data));
        page.client.close();
      }
      return results;
    },
    former: [[], []],
    current: [['by-token', 'by-call'], ['by-token', 'by-call']],
    warnings: [/stays in a group.*leave_ends_grants/],
  },
};

describe('a program of release 0.4', () => {
  for (const [name, { run, former }] of Object.entries(PROGRAMS)) {
    it(`keeps its results with ${name}, which changes nothing else`, async (t) => {
      const warn = t.mock.method(console, 'warn', () => {});
      const cluster = await startWith(t, name);
      assert.deepEqual(await run(t, cluster), former);
      assert.doesNotMatch(await cluster.failures(), /WARNING/);
      assert.equal(warn.mock.callCount(), 0);
      for (const other of Object.values(PROGRAMS).filter((other) => other.run !== run)) assert.deepEqual(await other.run(t, cluster), other.current);
    });
  }

  it("gets today's results and warnings without the setting", async (t) => {
    const warn = t.mock.method(console, 'warn', () => {});
    const cluster = await startWith(t, '');
    for (const { run, current, warnings } of Object.values(PROGRAMS)) {
      assert.deepEqual(await run(t, cluster), current);
      for (const warning of warnings) await until(async () => warning.test(`${await cluster.failures()} ${warn.mock.calls.map((call) => call.arguments)}`));
    }
    assert.equal(warn.mock.callCount(), 1);
  });

  it('can move one reply and one join at a time', async (t) => {
    const cluster = await startWith(t, Object.keys(PROGRAMS));
    const page = openPage(t, cluster, { reply: ({ name }) => name && { headers: { 'posthorn-data-type': 'text' }, body: '42' } });
    assert.equal(await page.client.request('ask'), '42');
    const removed = [];
    await page.client.join('room', { onRemoved: (group) => removed.push(group) }).joined;
    await cluster.call('RemoveFromGroups', { userId: page.name }, { groups: ['room'] });
    await until(() => removed, ['room']);
  });

  const binary = process.env.BINARY_OF_RELEASE_0_4_0;
  it("has these results at that release, and with that release's library at today's nodes", { skip: !binary && 'needs BINARY_OF_RELEASE_0_4_0' }, async (t) => {
    const old = await start(t, (api) => api.replace(/^.*(presence_data|keep: latest).*\n/gm, ''), binary);
    for (const cluster of [old, { ...(await startWith(t, Object.keys(PROGRAMS))), library: old.library }]) {
      for (const { run, former } of Object.values(PROGRAMS)) assert.deepEqual(await run(t, cluster), former);
    }
  });
});

it("with the stage's setting, a page of release 0.5 may pass any options to sendToGroup", async (t) => {
  const page = openPage(t, await startWith(t, 'ignored_parameters'), { claims: { posthornRoles: 'webpubsub.sendToGroup' } });
  const received = [];
  await page.client.join('room', { onMessage: (data) => received.push(data) }).joined;
  await page.client.sendToGroup('room', 'photo', { filter: 'sepia' });
  await until(() => received, ['photo']);
});
