// `@connections`, `@groups`, `@users` and the REST API of hubs: bodies of many types, queries, paths and credentials.

const { receivedBy } = require('../clients.cjs');
const { CONTENTS, NAMED_CONTENTS } = require('../values.cjs');

const QUERIES = [
  'unknown=1', "filter=userId%20eq%20'ann'", 'filter=(', 'filter=', 'except=a', 'excluded=a', 'event=named', 'event=', 'event=a%0Ab',
  'ttl_s=60', 'ttl_s=-1', 'ttl_s=', 'messageTtlSeconds=301', 'wait_max_ms=60000', 'wait_max_ms=soon', 'ends=true', 'ends=yes', 'ttl_s=60&ttl_s=70',
];
const NEWER_QUERIES = ['key=a', 'key=', 'removes=true', 'remove=true', 'transient=true', 'transient=1'];
const NAMES = { empty: '', unknown: 'unknown', encoded: 'a%2Fb%20c', 'non-ascii': '%D0%90', 'not-utf-8': '%FF', huge: 'x'.repeat(2000) };

const byItself = (texts) => Object.fromEntries(texts.map((text) => [text, text]));

async function sends(run) {
  const { calls } = run;
  const member = { user: 'ann', groups: 'room' };
  const clients = {};
  for (const kind of ['plain', 'envelopes', 'stream', 'hub']) clients[kind] = await run.client(kind, member);
  const observed = async (call) => ({ answer: await call, frames: await receivedBy(clients) });
  const targets = {
    connections: (options, query = '') => calls.http('POST', `/main/prod/@connections/${clients.hub.id}${query}`, options),
    groups: (options, query = '') => calls.http('POST', `/main/prod/@groups/room${query}`, options),
    rest: (options, query = '') => calls.rest('POST', `groups/room/:send${query}`, options),
  };
  const text = { headers: { 'content-type': 'text/plain' }, body: run.chance('text').word() };
  const isNewer = run.hasApi('latest');
  const callers = { none: null, unknown: 'Bearer unknown', basic: 'Basic cm9vdA==', reader: 'Bearer reader', stranger: 'Bearer stranger' };
  for (const [name, send] of Object.entries(targets)) {
    await run.each(name, { ...CONTENTS, ...(isNewer && NAMED_CONTENTS) }, (content) => observed(send(content)));
    await run.each(`${name}/query`, byItself([...QUERIES, ...(isNewer ? NEWER_QUERIES : [])]), (query) => observed(send(text, `?${query}`)));
    await run.each(`${name}/caller`, callers, (authorization) => observed(send({ ...text, headers: { ...text.headers, authorization } })));
  }
  const paths = [`@connections/${clients.plain.id}`, '@groups/room', '@users/ann'];
  for (const path of paths) {
    const [kind] = path.split('/');
    const post = (whole, options) => observed(calls.http('POST', whole, { ...text, ...options }));
    await run.each(`${kind}/name`, NAMES, (name) => post(`/main/prod/${kind}/${name}`));
    const stages = byItself(['main/prod', 'main/unknown', 'unknown/prod', 'cloud/prod', 'prod']);
    await run.each(`${kind}/stage`, stages, (stage) => post(`/${stage}/${path}`));
    await run.each(`${kind}/method`, byItself(['GET', 'PUT', 'HEAD', 'OPTIONS']), (method) => observed(calls.http(method, `/main/prod/${path}`)));
    await run.step(`${kind}/at-the-edge`, () => post(`/main/prod/${path}`, { listener: 'edge' }));
  }
}

/** `ID` stands for the connection. */
const CHANGES = [
  'DELETE /@connections/ID', 'DELETE /@groups/room',
  'PUT /@groups/other/connections/ID', 'PUT /@groups/other/users/ann', 'PUT /@groups/other/users/unknown', 'PUT /@groups/other/connections/a',
  'PUT /@groups/other/users/ann?unknown=1', 'PUT /@groups/other/users/ann?history_last=-1', 'PUT /@groups/other/users/ann?history_after=a',
  'DELETE /@groups/room/connections/ID', 'DELETE /@groups/room/users/ann', 'DELETE /@groups/other/users/ann',
  'HEAD connections/ID', 'HEAD connections/a', 'HEAD groups/room', 'HEAD groups/other', 'HEAD users/ann', 'GET groups/room/connections',
  'PUT groups/other/connections/ID', 'PUT groups/other/connections/a', 'DELETE groups/room/connections/ID', 'DELETE connections/ID/groups',
  'PUT users/ann/groups/other', 'DELETE users/ann/groups/room', 'DELETE users/ann/groups', 'DELETE connections/ID?reason=bye',
  'POST :closeConnections', 'POST groups/room/:closeConnections?excluded=ID', 'POST users/ann/:closeConnections?reason=%D0%90',
  'HEAD permissions/sendToGroup/connections/ID', 'PUT permissions/sendToGroup/connections/ID?targetName=room', 'PUT permissions/a/connections/ID',
  'POST :generateToken?userId=ann&role=a&group=b', 'POST :generateToken?minutesToExpire=0', 'POST :unknown', 'GET :send',
  'POST :addToGroups {"groups":["other"]}', 'POST :addToGroups {"groups":["other"],"filter":null}', 'POST :addToGroups {"groups":7}',
  'POST :addToGroups {"groups":["other"],"unknown":1}', 'POST :removeFromGroups {"groups":["room"],"filter":"true"}', 'POST :removeFromGroups {}',
];

async function changes(run) {
  await run.each('change', byItself(CHANGES), async (change) => {
    const ann = await run.client('hub', { user: 'ann', groups: 'room' });
    const [method, path, body] = change.replace('ID', () => ann.id).split(' ');
    const options = body ? { body, headers: { 'content-type': 'application/json' } } : {};
    const answer = await (path.startsWith('/') ? run.calls.http(method, `/main/prod${path}`) : run.calls.rest(method, path, options));
    return { answer, frames: await ann.received(), membership: await ann.membership() };
  });
}

module.exports = async (run) => {
  await changes(run);
  await sends(run);
  for (const listener of ['edge', 'api', 'admin']) {
    const paths = byItself(['', 'unknown', 'livez', 'readyz', 'console', 'api/health', 'client/hubs/main']);
    await run.each(`${listener}-listener`, paths, (path) => run.calls.http('GET', `/${path}`, { listener }));
  }
};
