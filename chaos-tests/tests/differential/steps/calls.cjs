// Each method by gRPC and as a JSON call: with an ordinary request, with each odd value of each field, and with random pairs of these.

const { createHash } = require('node:crypto');
const { audience } = require('../calls.cjs');
const { receivedBy } = require('../clients.cjs');
const { NAMED_CONTENTS, oddJson, oddValues, withField } = require('../values.cjs');

const PAIRS = 6;

/** `fields` has an example of each field to vary. A call that `changes` connections gets new ones after each success. */
function methods({ ann, group, word }) {
  const members = { audience: audience({ group }) };
  const history = { audience: audience({ group: `history-${group}` }) };
  const own = { connectionId: ann?.id };
  const topic = { audience: {}, 'audience.apiId': '', 'audience.stage': '', 'audience.group': '' };
  const selection = { ...topic, 'audience.filter': '', 'audience.exceptConnectionIds': [] };
  const closing = { closeCode: 0, closeReason: '' };
  const paging = { pageSize: 0, pageToken: '' };
  const stage = { apiId: '', stage: '' };
  const publish = { ...members, text: word };
  const options = { json: '', idempotencyKey: '', event: '', ttlS: 0, ends: true, key: '', removes: true, transient: true };
  return {
    PostToConnection: { request: { ...own, text: word }, fields: { connectionId: '', text: '', idempotencyKey: '' } },
    GetConnection: { request: own, fields: { connectionId: '' } },
    DeleteConnection: { request: own, fields: { connectionId: '', ...closing }, changes: true },
    ListConnections: { request: { apiId: 'listed', stage: 'prod' }, fields: { ...paging, sourceIp: '', nodeId: 0, linearizable: true } },
    Publish: { request: publish, fields: { ...selection, text: '', ...options } },
    PublishBatch: { request: { publishes: [publish, { text: word }, publish] }, fields: { 'publishes.0.text': '', 'publishes.0.audience.stage': '' } },
    AddToGroups: { request: { ...members, groups: [word] }, fields: { ...selection, groups: [], historyAfter: [], historyLast: 0 }, changes: true },
    RemoveFromGroups: { request: { ...members, groups: [group] }, fields: { ...selection, groups: [] }, changes: true },
    SetTags: { request: { ...members, tags: { plan: word } }, fields: { ...selection, tags: {}, 'tags.plan': '' }, changes: true },
    CloseConnections: { request: members, fields: { ...selection, ...closing }, changes: true },
    CountConnections: { request: members, fields: selection },
    ListMembers: { request: members, fields: { ...selection, pageToken: '' } },
    ReadHistory: { request: history, fields: { ...selection, after: '', last: 0, pageSize: 0 } },
    ReadValues: { request: { audience: audience({ apiId: 'latest', group: `values-${group}` }) }, fields: { ...topic, ...paging } },
    DeleteHistory: { request: history, fields: selection },
    ListGroups: { request: { apiId: 'main', stage: 'prod', prefix: group }, fields: { ...stage, pageToken: '' } },
    ListFailures: { request: { apiId: 'listed', stage: 'prod' }, fields: { route: '', text: '' } },
    CreateClientToken: { request: { apiId: 'main', userId: word }, fields: { apiId: '', userId: '', groups: [], roles: [], minutes: 0 } },
  };
}

/** Each variant is a list of `{ path, value }`. */
function variants(fields, valuesOf, chance) {
  const singles = Object.entries(fields).flatMap(([path, example]) =>
    Object.entries(valuesOf(example)).map(([label, value]) => ({ name: `${path}=${label}`, path, value })),
  );
  const pairs = Array.from({ length: PAIRS }, () => [chance.pick(singles), chance.pick(singles)]);
  const named = [...singles.map((single) => [single]), ...pairs.filter(([first, second]) => first.path !== second.path)];
  return { ordinary: [], ...Object.fromEntries(named.map((changes) => [changes.map(({ name }) => name).join(','), changes])) };
}

async function openScene(run, group) {
  await run.closeClients();
  const ann = await run.client('plain', { user: 'ann', groups: group, tags: 'plan=free' });
  const ben = await run.client('hub', { user: 'ben' });
  return { ann, ben };
}

/** Only events show the tags of a connection. */
async function tagsOf(run, client) {
  client.send(client.isOfHub ? { type: 'event', event: 'oneWay', data: 0 } : { action: 'oneWay' });
  return (await run.backend.events.remove(() => true)).headers['posthorn-tags'] ?? null;
}

async function vary(run, transport, method) {
  const chance = run.chance(`${transport}/${method}`);
  const [group, word] = [chance.word(), chance.word()];
  const { fields, changes } = methods({})[method];
  const all = variants(fields, transport === 'json' ? oddJson : oddValues, chance);
  if (transport === 'json') all['unknown-field'] = [{ path: 'unknown', value: 1 }];
  for (const text of ['one', 'two']) await run.calls.grpc('Publish', { audience: audience({ group: `history-${group}` }), text });
  if (method === 'ReadValues') await run.calls.http('POST', `/latest/prod/@groups/values-${group}?key=a`, { body: word });
  let clients;
  for (const [name, variant] of Object.entries(all)) {
    clients ??= await openScene(run, group);
    let request = methods({ ...clients, group, word })[method].request;
    for (const { path, value } of variant) {
      // No step may repeat the key of another.
      const isKey = path === 'idempotencyKey' && typeof value === 'string' && value !== '';
      request = withField(request, path, isKey ? value + createHash('md5').update(group + name).digest('hex') : value);
    }
    await run.step(`${transport}/${method}/${name}`, async () => {
      const answer = await run.calls[transport](method, request);
      answer.body?.members?.sort((first, second) => first.userId.localeCompare(second.userId));
      const observed = { answer, frames: await receivedBy(clients) };
      if (!changes) return observed;
      const stateOf = (client) => (method === 'SetTags' ? tagsOf(run, client) : client.membership());
      observed.state = { ann: await stateOf(clients.ann), ben: await stateOf(clients.ben) };
      if (['OK', 200].includes(answer.status)) clients = undefined;
      return observed;
    });
  }
}

async function credentials(run, transport) {
  const scene = { ...(await openScene(run, 'guarded')), group: 'guarded', word: 'word' };
  const callers = { none: null, unknown: 'Bearer unknown', reader: 'Bearer reader', stranger: 'Bearer stranger' };
  for (const [method, { request }] of Object.entries(methods(scene)).filter(([method]) => run.calls.hasMethod(method))) {
    await run.each(`${transport}/${method}/caller`, callers, (authorization) => run.calls[transport](method, request, { authorization }));
  }
}

async function jsonBodies(run) {
  const { ben } = await openScene(run, 'bodies');
  const request = { audience: audience({ userId: 'ben' }), text: '1.10' };
  const call = async (...parts) => ({ answer: await run.calls.json(...parts), frames: await ben.received() });
  const bodies = {
    empty: '',
    null: 'null',
    list: '[]',
    broken: '{',
    bytes: Buffer.from([0xff]),
    'snake-case': { audience: { api_id: 'main', stage: 'prod', user_id: 'ben' }, binary: '/wA=' },
    'invalid-base64': { audience: request.audience, binary: '!' },
    'two-payloads': { ...request, json: '1' },
    'too-large': { ...request, text: 'x'.repeat(131073) },
    ...Object.fromEntries(['WAIT_FOR_WRITTEN', 'unknown', 2, 99].map((waitFor) => [`waitFor=${waitFor}`, { ...request, waitFor }])),
  };
  await run.each('json/body', bodies, (body) => call('Publish', body));
  const headers = {
    'no-type': { 'content-type': null },
    text: { 'content-type': 'text/plain' },
    charset: { 'content-type': 'application/json; charset=utf-8' },
    'false-gzip': { 'content-encoding': 'gzip' },
    origin: { origin: 'https://app.test' },
    timeout: { 'connect-timeout-ms': 'soon' },
    attempt: { 'posthorn-attempt': 'first' },
  };
  await run.each('json/header', headers, (header) => call('Publish', request, header));
  await run.step('json/unknown-method', () => call('Unknown', {}));
  await run.each('json/post', NAMED_CONTENTS, ({ headers, body }) =>
    call('PostToConnection', { connectionId: ben.id, text: body }, { 'posthorn-data-type': headers['posthorn-data-type'] }),
  );
}

async function streams(run) {
  const { ann } = await openScene(run, 'streamed');
  const payloads = [{ text: 'one' }, { binary: '/wA=' }, {}, { text: 'x'.repeat(131073) }, { text: 'two' }];
  const requests = {
    PostToConnections: (payload) => ({ post: { connectionId: ann.id, ...payload } }),
    PublishMany: (payload) => ({ publish: { audience: audience({ group: 'streamed' }), ...payload } }),
  };
  await run.each('grpc/stream', requests, async (requestOf, method) => {
    const { call, responses } = run.calls.stream(method);
    payloads.forEach((payload, sequence) => call.write({ sequence, ...requestOf(payload) }));
    call.end();
    await responses.find(() => false);
    return { responses: responses.take().sort((first, second) => first.sequence - second.sequence), frames: await ann.received() };
  });
}

module.exports = async (run) => {
  const hasJson = run.has('JSON calls', await run.calls.hasJsonCalls());
  for (const transport of hasJson ? ['grpc', 'json'] : ['grpc']) {
    for (const method of Object.keys(methods({}))) if (run.has(method, run.calls.hasMethod(method))) await vary(run, transport, method);
    await credentials(run, transport);
  }
  if (hasJson) await jsonBodies(run);
  await streams(run);
};
