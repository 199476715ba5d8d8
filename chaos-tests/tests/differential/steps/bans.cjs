// Bans: each odd value of each field, who is closed and kept out, what is listed, and what a lift changes.

const { receivedBy } = require('../clients.cjs');
const { oddJson, oddValues } = require('../values.cjs');

const STAGE = { apiId: 'main', stage: 'prod' };
const REVOKED_BEFORE_S = 1_700_000_000;
const UNTIL_S = 4_102_444_800;
const LOGINS = {
  old: { sub: 'eve', iat: REVOKED_BEFORE_S - 1 },
  new: { sub: 'eve', iat: REVOKED_BEFORE_S },
  undated: { sub: 'eve' },
  other: { sub: 'ann' },
};
const TERMS = { untilS: UNTIL_S, closeCode: 0, closeReason: '', note: '' };
const REQUESTS = {
  RevokeTokens: { ...STAGE, userId: 'eve', issuedBeforeS: REVOKED_BEFORE_S, ...TERMS },
  BlockClients: { ...STAGE, userId: 'eve', ...TERMS },
  ListBans: { ...STAGE, pageToken: '' },
  LiftBan: { ...STAGE, blockedUserId: 'eve' },
};
const ADDRESSES = ['127.0.0.1', '127.0.0.0/8', '::ffff:127.0.0.1', '192.0.2.7/24', '2001:db8::/32', '192.0.2.0/33', 'host', ''];

/** Lifts all bans, and returns them. */
async function takeBans(run) {
  const { bans } = (await run.calls.grpc('ListBans', {})).body;
  for (const ban of bans) await run.calls.grpc('LiftBan', ban);
  // By default, a revocation names the present time.
  return bans.map((ban) => ({ ...ban, issuedBeforeS: Math.abs(ban.issuedBeforeS - ban.madeAtS) < 60 ? 'now' : ban.issuedBeforeS }));
}

async function handshakes(run) {
  const results = {};
  for (const [name, claims] of Object.entries(LOGINS)) results[name] = (await run.client('hub', { claims })).handshake;
  return results;
}

async function effectOf(run, ban) {
  const clients = { eve: await run.client('hub', { claims: LOGINS.old }), ann: await run.client('plain', { user: 'ann' }) };
  const answer = await ban();
  return { answer, frames: await receivedBy(clients), banned: await handshakes(run), bans: await takeBans(run), lifted: await handshakes(run) };
}

async function vary(run, transport, method) {
  const call = async (request, headers) => {
    await run.calls.grpc('BlockClients', REQUESTS.BlockClients);
    return { answer: await run.calls[transport](method, request, headers), bans: await takeBans(run) };
  };
  const request = REQUESTS[method];
  await run.step(`${transport}/${method}/ordinary`, () => effectOf(run, () => run.calls[transport](method, request)));
  for (const [field, example] of Object.entries(request)) {
    const values = transport === 'json' ? oddJson(example) : oddValues(example);
    await run.each(`${transport}/${method}/${field}`, values, (value) => call({ ...request, [field]: value }));
  }
  const callers = { none: null, root: 'Bearer root', reader: 'Bearer reader', stranger: 'Bearer stranger' };
  await run.each(`${transport}/${method}/caller`, callers, (authorization) => call(request, { authorization }));
}

module.exports = async (run) => {
  if (!run.has('bans', run.calls.hasMethod('ListBans'))) return;
  for (const transport of ['grpc', 'json']) for (const method of Object.keys(REQUESTS)) await vary(run, transport, method);
  for (const address of ADDRESSES) {
    const block = { ...STAGE, address, closeCode: 4000, closeReason: 'enough' };
    await run.step(`address/${address}`, () => effectOf(run, () => run.calls.grpc('BlockClients', block)));
  }
};
