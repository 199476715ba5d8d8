// Memberships, audiences, filters, idempotency keys and presence.

const { audience } = require('../calls.cjs');
const { receivedBy } = require('../clients.cjs');

const FILTERS = [
  "userId eq 'ann'", "userId ne 'ann'", 'userId eq null', "'b' in groups", "not ('b' in groups)", "tags/plan eq 'pro'", 'tags/unknown eq null',
  "startswith(userId, 'a') or length(userId) gt 5", "tolower(userId) in ('ann', 'ben')", "contains(userId, '')", 'true', 'false', 'null',
  'userId', 'userId eq 7', 'userId eq "ann"', "userid eq 'ann'", "userId EQ 'ann'", 'unknown(userId)', '(', ' ', "userId eq 'Аня'",
];
const RANDOM_WALKS = 8;
const RANDOM_CHANGES = 10;

async function audiences(run) {
  const clients = {
    ann: await run.client('plain', { user: 'ann', groups: 'a,b', tags: 'plan=pro' }),
    ben: await run.client('hub', { user: 'ben', groups: 'a' }),
    guest: await run.client('stream'),
  };
  const [ann, ben] = [clients.ann.id, clients.ben.id];
  const selections = {
    ...Object.fromEntries(FILTERS.map((filter) => [`filter=${filter}`, { filter }])),
    stage: {},
    user: { userId: 'ann' },
    'empty-user': { userId: '' },
    connection: { connectionId: ann },
    'invalid-connection': { connectionId: 'a' },
    'connection-of-another-api': { apiId: 'cloud', connectionId: ann },
    'connection-of-an-unknown-stage': { stage: 'unknown', connectionId: ann },
    'connection-with-filter': { connectionId: ann, filter: 'false' },
    'connection-except-itself': { connectionId: ann, exceptConnectionIds: [ann] },
    'group-except': { group: 'a', exceptConnectionIds: [ben] },
  };
  await run.each('audience', selections, async (members) => ({
    counted: await run.calls.grpc('CountConnections', { audience: audience(members) }),
    published: await run.calls.grpc('Publish', { audience: audience(members), text: 'hello' }),
    frames: await receivedBy(clients),
  }));
  await run.closeClients();
}

/** Takes the actions with these names, and observes the membership after each. */
async function walk(run, names, options) {
  const client = await run.client('hub', options);
  const change = (method, headers) => run.calls.grpc(method, { audience: audience({ connectionId: client.id }), groups: ['room'] }, headers);
  let ackId = 0;
  const actions = {
    join: () => client.ask({ type: 'joinGroup', group: 'room', ackId: ++ackId }),
    leave: () => client.ask({ type: 'leaveGroup', group: 'room', ackId: ++ackId }),
    add: () => change('AddToGroups'),
    remove: () => change('RemoveFromGroups'),
    'add-with-key': () => change('AddToGroups', { 'idempotency-key': client.id }),
    publish: () => run.calls.grpc('Publish', { audience: audience({ group: 'room' }), text: 'hello' }),
  };
  const observed = [];
  for (const name of names) {
    observed.push({ name, answer: await actions[name](), frames: await client.received(), now: await client.membership() });
  }
  return observed;
}

async function memberships(run) {
  for (const names of ['join,leave', 'add,join,leave', 'add,leave', 'join,remove,add', 'add-with-key,remove,add-with-key']) {
    await run.step(`membership/${names}`, () => walk(run, [...names.split(','), 'publish']));
  }
  await run.step('membership/token,join,leave', () => walk(run, ['join', 'leave', 'publish'], { claims: { 'webpubsub.group': ['room'] } }));
  for (let number = 0; number < RANDOM_WALKS; number++) {
    const chance = run.chance(`walk/${number}`);
    const names = Array.from({ length: RANDOM_CHANGES }, () => chance.pick(['join', 'leave', 'add', 'remove', 'publish']));
    await run.step(`membership/random/${names}`, () => walk(run, names));
  }
  await run.step('notifications', async () => {
    const client = await run.client('plain', { api: 'notified' });
    const request = { audience: audience({ apiId: 'notified' }), groups: ['room'] };
    const event = (key) => run.backend.events.find(({ body }) => body.requestContext.routeKey === key);
    await event('$connected');
    for (const method of ['AddToGroups', 'RemoveFromGroups']) await run.calls.grpc(method, request);
    await event('$left');
    return [...run.backend.events.take(), await client.close()];
  });
}

async function keys(run) {
  const { calls } = run;
  const header = (key) => ({ 'idempotency-key': key });
  const ways = {
    connections: (id, key, body) => calls.http('POST', `/main/prod/@connections/${id}`, { body, headers: header(key) }),
    groups: (_, key, body) => calls.http('POST', '/main/prod/@groups/room', { body, headers: header(key) }),
    rest: (_, key, body) => calls.rest('POST', 'groups/room/:send', { body, headers: { 'content-type': 'text/plain', ...header(key) } }),
  };
  for (const transport of run.has('JSON calls', await calls.hasJsonCalls()) ? ['grpc', 'json'] : ['grpc']) {
    const requests = { PostToConnection: (connectionId) => ({ connectionId }), Publish: () => ({ audience: audience({ group: 'room' }) }) };
    for (const [method, target] of Object.entries(requests)) {
      ways[`${transport}/${method}/field`] = (id, idempotencyKey, text) => calls[transport](method, { ...target(id), text, idempotencyKey });
      ways[`${transport}/${method}/header`] = (id, key, text) => calls[transport](method, { ...target(id), text }, header(key));
    }
  }
  for (const [way, send] of Object.entries(ways)) {
    await run.each(`key/${way}`, { ordinary: run.chance(way).word(), empty: '', huge: 'x'.repeat(129) }, async (key) => {
      const client = await run.client('plain', { groups: 'room' });
      const answers = [];
      for (const text of ['same', 'same', 'other']) answers.push(await send(client.id, key, text));
      return { answers, frames: await client.received() };
    });
  }
}

/** A node merges changes that follow each other closely, so only the list that a step waits for is certain. */
async function presence(run) {
  const listWith = (client, count) => client.frames.remove((frame) => JSON.stringify(frame).includes(`"count":${count}`));
  for (const api of run.hasApi('latest') ? ['main', 'latest'] : ['main']) {
    for (const kind of ['envelopes', 'stream', 'hub']) {
      await run.step(`presence/${api}/${kind}`, async () => {
        const member = { api, groups: `presence-${kind}`, tags: 'name=Ann' };
        const ann = await run.client(kind, { ...member, user: 'ann' });
        const alone = await listWith(ann, 1);
        await run.client('plain', { ...member, user: 'ben' });
        return [alone, await listWith(ann, 2)];
      });
    }
  }
  await run.step('watch', async () => {
    const { call, responses } = run.calls.stream('WatchMembers', { audience: audience({ group: 'watched' }) });
    const next = () => responses.remove(() => true);
    const first = await next();
    const ann = await run.client('plain', { user: 'ann', groups: 'watched' });
    const joined = await next();
    await ann.close();
    const left = await next();
    call.cancel();
    return [first, joined, left];
  });
}

module.exports = async (run) => {
  await audiences(run);
  await memberships(run);
  await keys(run);
  await presence(run);
};
