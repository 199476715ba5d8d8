// Tokens with odd claims, the places of a token, and the replies of an authorizer.

const { tokens } = require('../configuration.cjs');
const { TYPES, withField } = require('../values.cjs');

const VALUES = {
  absent: undefined,
  ...TYPES,
  empty: '',
  commas: 'a, b',
  'non-ascii': 'Аня',
  names: ['a', 'b'],
  flags: { a: true, b: false, c: 0, d: '', e: 'False', f: [null], g: { active: false } },
};

async function admitted(run, options, kind = 'hub') {
  const client = await run.client(kind, options);
  const events = run.backend.events.take();
  return { handshake: client.handshake, membership: await client.membership(), events };
}

async function varyClaims(run, api, sign, ordinary, claims) {
  for (const claim of claims) {
    await run.each(`${api}/${claim}`, VALUES, (value) => admitted(run, { api, token: sign(withField(ordinary, claim, value)) }));
  }
}

async function authorizer(run) {
  const policy = (Effect) => ({ Version: '2012-10-17', Statement: [{ Action: 'execute-api:Invoke', Effect, Resource: '*' }] });
  const allowed = { principalId: 'ann', policyDocument: policy('Allow') };
  const answered = (body, status) => {
    run.backend.replies.authorizer = { status, headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) };
    return admitted(run, { api: 'asking', token: 'any' }, 'plain');
  };
  for (const field of ['principalId', 'context.posthornGroups', 'context.own']) {
    await run.each(`authorizer/${field}`, VALUES, (value) => answered(withField(allowed, field, value)));
  }
  await run.each('authorizer/reply', { denied: { ...allowed, policyDocument: policy('Deny') }, empty: {}, null: null }, (body) => answered(body));
  const statements = {
    'other-resource': { Resource: 'arn:aws:execute-api:*:*:other/*' },
    'other-partition': { Resource: 'arn:aws-us-gov:*' },
    'no-resources': { Resource: [] },
    'time-zone': { Condition: { DateLessThan: { 'aws:CurrentTime': '2099-01-01T00:00:00+00:00' } } },
    'if-exists': { Condition: { StringEqualsIfExists: { 'aws:Referer': 'https://app.test' } } },
    'unknown-key': { Condition: { StringEquals: { 'aws:SourceVpce': 'vpce-1' } } },
  };
  await run.each('authorizer/statement', statements, (changes) =>
    answered(withField(allowed, 'policyDocument.Statement', { ...allowed.policyDocument.Statement[0], ...changes })),
  );
  for (const status of [401, 403, 500]) await run.step(`authorizer/status=${status}`, () => answered(allowed, status));
}

module.exports = async (run) => {
  const sub = run.chance('user').word();
  await varyClaims(run, 'login', tokens.login, { sub }, ['sub', 'teams', 'posthornGroups', 'posthornTags', 'posthornRoles', 'aud', 'exp', 'scope', 'own']);
  const signForHub = (claims) => tokens.hub('/client/hubs/main', claims);
  await run.each('hub-key/webpubsub.group', VALUES, (value) => admitted(run, { token: signForHub({ 'webpubsub.group': value }) }));
  await varyClaims(run, 'main', signForHub, { sub }, ['sub', 'role', 'own']);
  if (run.hasApi('signed')) await varyClaims(run, 'signed', tokens.signed, { sub, email: 'a@b.test' }, ['email', 'plan', 'realm.teams', 'name']);

  const token = tokens.login({ sub });
  const places = {
    none: { token: null },
    query: { token: null, query: `access_token=${token}` },
    subprotocol: { token: null, protocols: ['json.webpubsub.azure.v1', `bearer.${token}`] },
    'two-bearers': { token: `Bearer ${token}` },
    garbage: { token: 'a.b.c' },
    'wrong-signature': { token: tokens.login({}).replace(/[^.]+$/, token.split('.')[2]) },
    'no-kid': { token: tokens.login({ sub }, { kid: undefined }) },
    'unknown-kid': { token: tokens.login({ sub }, { kid: 'unknown' }) },
    'no-algorithm': { token: tokens.login({ sub }, { alg: 'none' }) },
    'not-yet-valid': { token: tokens.login({ sub, nbf: 4102444000 }) },
    'other-issuer': { token: tokens.login({ sub, iss: 'https://other.test' }) },
  };
  await run.each('token', places, (options) => admitted(run, { api: 'login', ...options }));
  const refreshes = { same: token, 'other-user': tokens.login({ sub: 'ben' }), garbage: 'a.b.c', number: 7 };
  await run.each('refresh', refreshes, async (next) => {
    const client = await run.client('hub', { api: 'login', token });
    client.send({ type: 'refreshToken', token: next });
    return client.frames.find(() => true);
  });
  await authorizer(run);
};
