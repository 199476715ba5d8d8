// Deployments: each odd value of each field, each kind of caller, and the commands. Each step also
// records what is stored afterwards.

const { oddJson, oddValues, parse } = require('../values.cjs');

const DEPLOYER = { authorization: 'Bearer deployer' };
const CALLERS = { none: null, root: 'Bearer root', reader: 'Bearer reader', deployer: DEPLOYER.authorization };
const API = { apiId: 'deployed' };
const FIRST = { ...API, document: saying('first'), stages: ['live'] };
const OPTIONS = { note: '', expectedRevision: '', requestId: '', dryRun: false, force: false, behindFile: false };
const REQUESTS = {
  Deploy: { ...FIRST, document: saying('second'), ...OPTIONS },
  GetDeployment: { ...API, deployment: 1 },
  ListDeployments: API,
  RemoveStage: { ...API, stage: 'live', expectedRevision: '' },
};
/** Each command continues with the result of the one before. */
const COMMANDS = [
  'deploy second.yaml', 'deploy second.yaml --stage live --dry-run', 'deploy second.yaml --stage live --note second',
  'deploy --promote deployed/live --stage test', 'rollback deployed/live', 'rollback deployed/live --to 9999',
  'apis list deployed', 'apis get deployed/test', 'apis get deployed/unknown', 'apis export --output export.json',
  'apis remove deployed/test', 'apis restore export.json',
];

function saying(body) {
  const deployed = {
    routes: { $default: { target: 'integrations/say', route_response_selection_expression: '$default' } },
    integrations: { say: { integration_type: 'MOCK', mock_response: { body } } },
    stages: { live: { clients: ['plain'] }, test: { clients: ['plain'] } },
  };
  return JSON.stringify({ apis: { deployed } });
}

/** Removes all deployed APIs, and returns them. */
async function takeApis(run) {
  const { apis } = (await run.calls.grpc('ListDeployments', {}, DEPLOYER)).body;
  for (const { apiId, stages } of apis) {
    for (const { name } of stages) await run.calls.grpc('RemoveStage', { apiId, stage: name }, DEPLOYER);
  }
  return apis;
}

async function deployFirst(run) {
  const { status, message } = await run.calls.grpc('Deploy', FIRST, DEPLOYER);
  if (status !== 'OK') throw new Error(`the first deployment has failed: ${message}`);
}

async function vary(run, transport, method) {
  const call = async (request, headers) => {
    await deployFirst(run);
    return { answer: await run.calls[transport](method, request, headers), apis: await takeApis(run) };
  };
  const request = REQUESTS[method];
  await run.each(`${transport}/${method}/caller`, CALLERS, (authorization) => call(request, { authorization }));
  for (const [field, example] of Object.entries(request)) {
    const values = transport === 'json' ? oddJson(example) : oddValues(example);
    await run.each(`${transport}/${method}/${field}`, values, (value) => call({ ...request, [field]: value }, DEPLOYER));
  }
}

async function command(run, line) {
  const words = [...line.split(' '), '--json', '--api', `127.0.0.1:${run.node.ports.api}`];
  const { exitCode, stdout } = await run.node.command(words, { POSTHORN_TOKEN: 'deployer' });
  return { exitCode, lines: stdout.split('\n').filter(Boolean).map(parse) };
}

module.exports = async (run) => {
  if (!run.hasApi('deployed')) return;
  for (const transport of ['grpc', 'json']) for (const method of Object.keys(REQUESTS)) await vary(run, transport, method);
  await deployFirst(run);
  run.node.write('second.yaml', saying('second'));
  for (const line of COMMANDS) await run.step(`commands/${line}`, () => command(run, line));
  await run.step('commands/stored', () => takeApis(run));
};
