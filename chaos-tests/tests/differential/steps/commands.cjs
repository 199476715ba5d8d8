// The command line: exit codes and the output of `--json`, which scripts read. Error messages are for people, and may change.

const { once } = require('node:events');
const { createInterface } = require('node:readline');
const { freePorts } = require('../node.cjs');
const { parse, withField } = require('../values.cjs');

const STAGE = '--api-id main --stage prod';
const UNKNOWN_STAGE = '--api-id main --stage unknown';

/** `ID` stands for the connection. */
const CALLS = [
  'post ID hello', 'post ID hello --binary --wait-for written', 'post a hello', 'post ID',
  'connections get ID', 'connections close ID --code 4000 --reason bye', 'connections close ID --code 1',
  `connections list ${UNKNOWN_STAGE}`,
  ...[STAGE, UNKNOWN_STAGE].flatMap((stage) => [
    `publish ${stage} --group room hello`, `groups add ${stage} --user ann other`, `groups remove ${stage} --user ann room`,
    `groups count ${stage} --group room`, `groups list ${stage} --group room`, `history read ${stage} --group history-commands`,
  ]),
  `publish ${STAGE} --user ann --is-json {`, `publish ${STAGE} --filter ( hello`, `publish ${STAGE} --group room --user ann hello`,
  `publish ${STAGE} --connection ID --except ID hello`, `history read ${STAGE} --group room`, `history delete ${STAGE} --group history-commands`,
  'failures --api-id listed --route unknown', 'node drain 7',
];
const NEWER_CALLS = [
  `groups close ${STAGE} --user ann`, `groups close ${STAGE}`, `groups close ${UNKNOWN_STAGE} --user ann`,
  'publish --api-id latest --stage prod --group values-commands --key a one',
  'history values --api-id latest --stage prod --group values-commands',
];
/** Each ban is lifted again. */
const BAN_CALLS = [
  `bans block ${STAGE} --user eve`, `bans block ${STAGE} --address 192.0.2.0/24`, `bans block ${UNKNOWN_STAGE} --user eve`, 'bans list',
  `bans lift ${STAGE} --user eve`, `bans lift ${STAGE} --address 192.0.2.0/24`, `bans lift ${STAGE} --user nobody`,
  `bans revoke ${STAGE} --user eve`, `bans revoke ${STAGE} --user eve --for 1h`, `bans lift ${STAGE} --tokens-of eve`,
];

/** Changes of the configuration, for `posthorn check`. */
const SETTINGS = {
  ordinary: ['node.id', 0],
  'unknown-key': ['edge.unknown', 1],
  'wrong-type': ['edge.message_bytes_max', 'large'],
  'public-listener': ['edge.listen', '0.0.0.0:8080'],
  'unknown-target': ['apis.main.routes.bid', { target: 'integrations/unknown' }],
  'unknown-authorizer': ['apis.login.routes.$connect.authorizer_id', 'unknown'],
  'empty-authorizer': ['apis.login.routes.$connect', { target: 'integrations/connect', authorizer_id: null }],
  'unused-authorizer': ['apis.login.routes.$connect', { target: 'integrations/connect' }],
  'unknown-permission': ['principals.reader.permissions', ['unknown/prod/get']],
  'hidden-history': ['apis.main.stages.prod.history', [{ groups: '*' }, { groups: 'a-*' }]],
};

async function command(run, words, token = 'root') {
  const { exitCode, stdout } = await run.node.command([...words, '--json'], { POSTHORN_TOKEN: token });
  return { exitCode, lines: stdout.split('\n').filter(Boolean).map(parse) };
}

/** Keeps only the names of members, for output that depends on the moment. */
function shape(value) {
  if (Array.isArray(value)) return value.slice(0, 1).map(shape);
  if (typeof value !== 'object' || value === null) return null;
  return Object.fromEntries(Object.entries(value).map(([name, member]) => [name, shape(member)]));
}

/** Returns the lines that `posthorn dev` prints, up to the first that matches. */
async function dev(run, options, last) {
  const child = run.node.spawn(['dev', '--nodes', '1', '--base-port', String(await freePorts()), ...options], 'pipe');
  const exited = once(child, 'exit');
  child.stderr.resume();
  const lines = [];
  for await (const line of createInterface(child.stdout)) {
    lines.push(line);
    if (last.test(line)) break;
  }
  child.stdout.resume();
  child.kill('SIGTERM');
  await exited;
  return lines;
}

module.exports = async (run) => {
  const api = ['--api', `127.0.0.1:${run.node.ports.api}`];
  await run.calls.http('POST', '/main/prod/@groups/history-commands', { body: 'kept' });
  const hasBans = run.calls.hasMethod('ListBans');
  for (const call of [...CALLS, ...(run.hasApi('latest') ? NEWER_CALLS : []), ...(hasBans ? BAN_CALLS : [])]) {
    await run.step(call, async () => {
      const ann = await run.client('hub', { user: 'ann', groups: 'room' });
      const words = call.split(' ').map((word) => (word === 'ID' ? ann.id : word));
      return { ...(await command(run, [...words, ...api])), frames: await ann.received(), membership: await ann.membership() };
    });
  }
  await run.each('token', { unknown: 'unknown', reader: 'reader' }, (token) => command(run, ['cluster', 'status', ...api], token));
  await run.step('health', () => command(run, ['health', '--ready', '--admin', `127.0.0.1:${run.node.ports.admin}`]));
  const shaped = { version: ['version'], token: ['token', '--hub', 'main', '--user', 'ann'], cluster: ['cluster', 'status', ...api] };
  await run.each('shape', shaped, async (words) => {
    const { exitCode, lines } = await command(run, words);
    return { exitCode, lines: shape(lines) };
  });
  for (const method of ['ListApis', 'GetDiagnostics'].filter((method) => run.calls.hasMethod(method))) {
    await run.step(`shape/${method}`, async () => shape((await run.calls.json(method, {})).body));
  }
  if (run.has('GetTraffic', run.calls.hasMethod('GetTraffic'))) {
    const requests = { ordinary: { apiId: 'main' }, unknown: { apiId: 'unknown' }, empty: {} };
    await run.each('GetTraffic', requests, async (request) => {
      const { status, body } = await run.calls.json('GetTraffic', request);
      // The points depend on the time.
      return { status, body: { ...body, stages: body.stages?.map(({ name }) => name) ?? null } };
    });
  }
  await run.each('check', SETTINGS, async ([path, value]) => {
    run.node.write('checked.yaml', JSON.stringify(withField(run.node.configuration, path, value), null, 1));
    const { exitCode, lines } = await command(run, ['check', 'checked.yaml']);
    // A new warning is an addition, so each is a member.
    const warnings = Object.fromEntries(lines[0].warnings.map(({ key }) => [key, true]));
    return { exitCode, errors: lines[0].errors.map(({ key, line }) => ({ key, line })), warnings };
  });
  await run.step('dev/json', async () => shape(parse((await dev(run, ['--json'], /^\{/)).at(-1))));
  await run.step('dev/table', async () => (await dev(run, [], /^\s*node\s/)).at(-1).trim().split(/\s+/));
};
