// The library for JavaScript that the node serves. A page that loads it from there gets a new one with each upgrade.

const WebSocket = require('ws');
const { audience } = require('../calls.cjs');
const { SENTINEL } = require('../clients.cjs');
const { tokens } = require('../configuration.cjs');
const { Inbox } = require('../inbox.cjs');
const { CONTENTS, TYPES } = require('../values.cjs');

/** The documented members of a message. */
const MEMBERS = ['group', 'fromUserId', 'event', 'dataType', 'position', 'isLast'];

/** A client of the library that records the calls of its callbacks. */
class Page {
  calls = new Inbox();

  /** Returns what `use` returns, and the calls up to a sentinel after it. */
  static async observe(run, library, use, { api = 'main', claims } = {}) {
    const page = Object.assign(new Page(), { run });
    const path = `/client/hubs/${api}`;
    const token = () => tokens.hub(path, { sub: 'ann', ...claims });
    page.client = library.connect(`ws://127.0.0.1:${run.node.ports.edge}${path}`, { token, WebSocket, ...page.callbacks('client') });
    try {
      await new Promise((resolve) => page.client.onState((state) => state === 'open' && resolve()));
      const connectionId = page.client.connectionId;
      run.backend.events.take();
      const result = await outcome(() => use(page));
      await page.sync();
      const calls = page.calls.take();
      page.client.close();
      await run.backend.disconnects.remove((disconnect) => disconnect.connectionId === connectionId);
      return { result, calls };
    } finally {
      page.client.close();
    }
  }

  callbacks(owner) {
    const record = (name) => (data, message = {}) => {
      const members = Object.fromEntries(MEMBERS.map((member) => [member, plain(message[member])]));
      this.calls.push({ callback: `${owner}.${name}`, data: plain(data), ...members });
    };
    return { onMessage: record('onMessage'), onError: record('onError'), onReset: record('onReset') };
  }

  join(group, options) {
    return this.client.join(group, { ...this.callbacks('join'), ...options });
  }

  /** Calls a method for this connection, and waits until the library has got its effects. */
  async change(method, request) {
    await this.run.calls.grpc(method, { audience: audience({ connectionId: this.client.connectionId }), ...request });
    await this.sync();
  }

  publish(group, text) {
    return this.run.calls.grpc('Publish', { audience: audience({ group }), text });
  }

  async sync() {
    const { status } = await this.run.calls.grpc('PostToConnection', { connectionId: this.client.connectionId, text: SENTINEL });
    if (status === 'OK') await this.calls.remove(({ data }) => data === SENTINEL);
  }
}

/** JSON that keeps apart the types that a page can tell apart. */
function plain(value) {
  if (value === undefined) return '<undefined>';
  if (value instanceof Error) return plain({ name: value.name, code: value.code, reason: value.reason, data: value.data });
  if (value instanceof Uint8Array) return `<bytes ${Buffer.from(value).toString('hex')}>`;
  if (value instanceof Map) return { map: plain([...value]) };
  if (Array.isArray(value)) return value.map(plain);
  if (typeof value !== 'object' || value === null) return value;
  return Object.fromEntries(Object.entries(value).map(([name, member]) => [name, plain(member)]));
}

async function outcome(use) {
  try {
    return { data: plain(await use()) };
  } catch (error) {
    return { error: plain(error) };
  }
}

async function requests(run, observe) {
  const json = (status) => ({ status, headers: { 'content-type': 'application/json' }, body: '{"a":1}' });
  const statuses = Object.fromEntries([200, 204, 302, 403, 404, 429, 500].map((status) => [`status=${status}`, json(status)]));
  const contents = Object.fromEntries(Object.entries(CONTENTS).filter(([name]) => /^(text\/plain|application\/json|bytes)/.test(name)));
  const answered = (method) => (reply) => {
    run.backend.replies.message = reply;
    return observe(({ client }) => client[method]('bid', 1));
  };
  await run.each('request', { ...statuses, ...contents }, answered('request'));
  await run.each('send', statuses, answered('send'));
  const data = { undefined, ...TYPES, bytes: new Uint8Array([255]), map: new Map([['a', 1]]), bigint: 1n, blob: new Blob(['a']) };
  await run.each('data', data, (value) => observe(({ client }) => client.request('bid', value).then(() => run.backend.events.take()[0].body.body)));
  const names = { empty: '', null: null, number: 7, reserved: '$connect' };
  await run.each('event', names, (name) => observe(({ client }) => client.request(name, 1)));
  await run.each('group', names, (name) => observe((page) => page.join(name).joined));
}

async function groups(run, observe) {
  const joinAndLeave = async (page) => {
    const join = page.join('room');
    await join.joined;
    await page.publish('room', 'before');
    await page.calls.find(({ data }) => data === 'before');
    join.leave();
    // The node handles a client's requests in order.
    await page.join('other').joined;
    await page.publish('room', 'after');
  };
  await run.step('join,leave', () => observe(joinAndLeave));
  await run.step('token,join,leave', () => observe(joinAndLeave, { claims: { 'webpubsub.group': ['room'] } }));
  await run.step('join,remove,add', () =>
    observe(async (page) => {
      await page.join('room').joined;
      await page.change('RemoveFromGroups', { groups: ['room'] });
      await page.change('AddToGroups', { groups: ['room'] });
      await page.publish('room', 'after');
    }),
  );
  await run.step('refused-join', () => {
    run.backend.replies.mayJoin = { status: 403 };
    return observe((page) => page.join('room').joined);
  });
  await run.each('sendToGroup', { allowed: ['webpubsub.sendToGroup'], forbidden: [] }, (role) =>
    observe(({ client }) => client.sendToGroup('room', { a: 1 }), { claims: { role, 'webpubsub.group': ['room'] } }),
  );
  await run.step('history', () =>
    observe(async (page) => {
      for (const text of ['one', 'two', 'three']) await page.publish('history-library', text);
      page.join('history-library', { last: 2 });
      await page.calls.find(({ data }) => data === 'three');
    }),
  );
  await run.step('closed-by-the-backend', () =>
    observe(async ({ client }) => {
      const closed = new Promise((resolve) => client.onState((state, cause) => state === 'closed' && resolve(cause)));
      await run.calls.grpc('DeleteConnection', { connectionId: client.connectionId, closeCode: 4001, closeReason: 'bye' });
      return closed;
    }),
  );
}

module.exports = async (run) => {
  const served = await run.calls.http('GET', '/client/posthorn.js', { listener: 'edge' });
  const library = await import(`data:text/javascript;base64,${Buffer.from(served.body).toString('base64')}`);
  const observe = (use, options) => Page.observe(run, library, use, options);
  const exported = Object.fromEntries(Object.entries(library).map(([name, value]) => [name, typeof value]));
  await run.step('served', async () => ({ status: served.status, headers: served.headers, exported }));
  await requests(run, observe);
  await groups(run, observe);
  if (!run.hasApi('latest')) return;
  await run.step('values', async () => {
    await run.calls.http('POST', '/latest/prod/@groups/values-library?key=a', { body: 'one' });
    const completed = (page) =>
      new Promise((resolve) => page.join('values-library', { onValues: (all, { isComplete }) => isComplete && resolve(all) }));
    return observe(completed, { api: 'latest' });
  });
};
