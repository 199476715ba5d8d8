// How connections begin and end: requests of clients, replies to `$connect`, and the events of each type of integration.

const KINDS = ['plain', 'stream', 'hub'];

const HEADERS = {
  'posthorn-user-id': ['ann', '', 'é', 'a%20b', 'x'.repeat(2000)],
  'posthorn-groups': ['a,b', '', ' a , ,a', 'é', 'x'.repeat(2000)],
  'posthorn-tags': ['a=b,c=d', '', 'a', 'a=', '=b', 'a=é', 'a=b,a=c'],
  'posthorn-role': ['webpubsub.sendToGroup', 'unknown'],
  'posthorn-history-last': ['1', '-1', 'all'],
  'posthorn-history-after': ['unknown'],
  'posthorn-unknown': ['a'],
  'sec-websocket-protocol': ['unknown'],
};

const REQUESTS = {
  query: { query: 'a=1&a=2&b=%D0%90&c&d=%FF&e=a+b' },
  'long-url': { query: `a=${'x'.repeat(5000)}` },
  'unknown-envelope': { query: 'envelope=xml' },
  'invalid-last': { query: 'history_last=all' },
  'invalid-position': { query: 'history_after=a' },
  headers: { headers: { 'user-agent': 'agent é', cookie: 'a=b', 'x-forwarded-for': '203.0.113.7', 'posthorn-user-id': 'ben' } },
  origin: { headers: { origin: 'https://other.test' } },
  'allowed-origin': { api: 'listed', headers: { origin: 'https://app.test' } },
  'foreign-origin': { api: 'listed', headers: { origin: 'https://other.test' } },
  'unknown-api': { api: 'unknown' },
  'unknown-stage': { path: '/main/unknown' },
};

async function life(run, kind, options) {
  const client = await run.client(kind, options);
  const membership = await client.membership();
  return { handshake: client.handshake, membership, events: run.backend.events.take(), disconnect: await client.close() };
}

function answered(run, kind, options, reply) {
  run.backend.replies.connect = reply;
  return life(run, kind, options);
}

module.exports = async (run) => {
  for (const kind of KINDS) {
    await run.each(`${kind}/request`, REQUESTS, (request) => life(run, kind, request));
    for (const api of ['main', 'cloud', 'grpc']) {
      const statuses = [200, 204, 302, 401, 403, 404];
      // A stream that is refused for now gets 200, but has no connection. A CloudEvent is repeated for seconds after 500.
      if (kind !== 'stream') statuses.push(429);
      if (kind !== 'stream' && api !== 'cloud') statuses.push(500);
      for (const status of statuses) {
        const reply = { status, headers: { 'x-own': 'a' }, body: status < 300 ? '' : 'no' };
        await run.step(`${kind}/${api}/status=${status}`, () => answered(run, kind, { api }, reply));
      }
    }
  }
  await run.step('subprotocol', () => answered(run, 'plain', { protocols: ['one', 'two'] }, { headers: { 'sec-websocket-protocol': 'two' } }));
  for (const [name, values] of Object.entries(HEADERS)) {
    for (const value of values) {
      const options = { claims: { sub: 'token-user' } };
      await run.step(`reply/${name}=${value.slice(0, 24)}`, () => answered(run, 'hub', options, { headers: { [name]: value } }));
    }
  }
  const bodies = ['{"userId":"ann","groups":["a"],"roles":["b"]}', '{"userId":7}', '{"groups":"a"}', '{"unknown":1}', 'null', '{'];
  for (const body of bodies) {
    const reply = { headers: { 'content-type': 'application/json' }, body };
    await run.step(`cloud-reply/${body}`, () => answered(run, 'hub', { api: 'cloud' }, reply));
  }
  const endings = {
    'own-code': (client) => client.socket.close(4000, 'é'),
    'no-code': (client) => client.socket.close(),
    'lost-socket': (client) => client.socket.terminate(),
    'invalid-utf-8': (client) => client.socket.send(Buffer.from([0xff]), { binary: false }),
    'too-large': (client) => client.send('x'.repeat(131073)),
    'refused-bytes': (client) => client.send(Buffer.from([1])),
  };
  await run.each('end', endings, async (end) => {
    const client = await run.client('plain', { api: 'listed' });
    end(client);
    await client.frames.find(() => false);
    return { frames: client.frames.take(), disconnect: await client.close() };
  });
};
