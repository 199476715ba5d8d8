// What clients get for a backend's reply: many media types, charsets and statuses, with each type of integration.

const { gzipSync } = require('node:zlib');
const { CONTENTS, NAMED_CONTENTS } = require('../values.cjs');

const STATUSES = [200, 201, 204, 301, 302, 303, 304, 400, 403, 404, 408, 429, 500, 503];

const ENCODINGS = {
  gzip: { headers: { 'content-encoding': 'gzip' }, body: gzipSync('saved') },
  'gzip-without-body': { headers: { 'content-encoding': 'gzip' } },
  'gzip-transfer': { headers: { 'transfer-encoding': 'gzip, chunked' }, body: gzipSync('saved') },
  Identity: { headers: { 'content-encoding': 'Identity' }, body: 'saved' },
  empty: { headers: { 'content-encoding': '' }, body: 'saved' },
};

const REQUESTS = {
  plain: (action) => ({ action, requestId: 7 }),
  invoke: (event, id) => ({ type: 'invoke', target: 'event', event, invocationId: String(id), dataType: 'json', data: 1 }),
  event: (event, ackId) => ({ type: 'event', event, ackId, dataType: 'json', data: 1 }),
};

async function repliesOf(run, api, way) {
  const client = await run.client(way === 'plain' ? 'plain' : 'hub', { api, user: 'ann', tags: 'plan=pro' });
  let id = 0;
  const answered = async (route, reply) => {
    run.backend.replies.message = reply;
    client.send(REQUESTS[way](route, ++id));
    if (way === 'plain') return client.answers();
    await client.frames.find(({ type }) => ['ack', 'invokeResponse'].includes(type));
    return client.received();
  };
  await run.step(`${api}/${way}/event`, async () => ({ frames: await answered('bid', {}), events: run.backend.events.take() }));
  // A node repeats a CloudEvent for seconds after such a status.
  for (const status of STATUSES.filter((status) => api !== 'cloud' || (status < 500 && status !== 408))) {
    const reply = { status, headers: { 'content-type': 'application/json' }, body: '{"a":1}' };
    for (const route of ['bid', 'oneWay']) await run.step(`${api}/${way}/${route}/status=${status}`, () => answered(route, reply));
  }
  if (way === 'plain' && ['main', 'proxy'].includes(api)) {
    for (const route of ['bid', 'oneWay']) await run.each(`${api}/${way}/${route}/encoding`, ENCODINGS, (reply) => answered(route, reply));
  }
  // gRPC has no media types.
  const contents = Object.entries(CONTENTS).filter(([name]) => api !== 'grpc' || /^(no-type|bytes|huge)/.test(name));
  const all = { ...Object.fromEntries(contents), ...(run.hasApi('latest') && NAMED_CONTENTS) };
  if (api === 'main' || way === 'invoke') await run.each(`${api}/${way}`, all, (reply) => answered('bid', reply));
}

async function joins(run) {
  const replies = {
    ...Object.fromEntries(STATUSES.map((status) => [`status=${status}`, { status }])),
    'compressed-refusal': { headers: { 'content-encoding': 'gzip' }, body: gzipSync('{"allow":false}') },
    'unknown-presence': { headers: { 'posthorn-presence': 'unknown' } },
    role: { headers: { 'posthorn-role': 'webpubsub.sendToGroup' } },
  };
  for (const value of run.hasApi('latest') ? ['true', 'false', 'yes'] : []) {
    replies[`may-send=${value}`] = { headers: { 'posthorn-may-send': value } };
  }
  await run.each('mayJoin', replies, async (reply) => {
    const client = await run.client('hub');
    run.backend.replies.mayJoin = reply;
    const joined = await client.ask({ type: 'joinGroup', group: 'room', ackId: 1 });
    const sent = await client.ask({ type: 'sendToGroup', group: 'room', ackId: 2, data: 1 });
    return { joined, sent, membership: await client.membership() };
  });
  await run.step('mayJoin/refusing-mock', async () => {
    const client = await run.client('hub', { api: 'refusing' });
    return client.ask({ type: 'joinGroup', group: 'room', ackId: 1 });
  });
}

module.exports = async (run) => {
  for (const api of ['main', 'cloud', 'grpc', 'proxy']) for (const way of Object.keys(REQUESTS)) await repliesOf(run, api, way);
  await joins(run);
};
