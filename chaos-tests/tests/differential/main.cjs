// Takes the same steps with two binaries, and prints a report in JSON. Exits with 1 if the report has a fault.
//
//   node main.cjs --old BINARY --new BINARY --proto FOLDER --seed 1 [--corrected FILE] [--area NAME]… [--record FILE]
//
// Both binaries get the calls of a program that was written for the old one. So `--proto` is the old release's folder `proto`,
// and steps that need a feature that the old binary lacks are left out. `--record` saves all that was observed.

const fs = require('node:fs');
const path = require('node:path');
const { parseArgs } = require('node:util');
const { loadServices } = require('./calls.cjs');
const { compare } = require('./compare.cjs');
const { NEWER_APIS } = require('./configuration.cjs');
const { acceptedApis } = require('./node.cjs');
const { Run } = require('./run.cjs');

// `metrics` is last, because some series appear only after their first use.
const AREAS = [
  'calls', 'http', 'handshakes', 'tokens', 'frames', 'replies', 'functions', 'routes', 'groups', 'histories', 'bans',
  'limits', 'library', 'commands', 'deployments', 'metrics',
];

async function record(binary, settings, areas) {
  const run = await Run.start(binary, settings);
  try {
    for (const area of areas) await run.area(area, require(path.join(__dirname, 'steps', `${area}.cjs`)));
    return run.record;
  } finally {
    await run.stop();
  }
}

async function main() {
  const text = { type: 'string' };
  const options = { old: text, new: text, proto: text, seed: text, corrected: text, record: text, area: { ...text, multiple: true } };
  const given = parseArgs({ options }).values;
  for (const name of ['old', 'new', 'proto', 'seed']) if (!given[name]) throw new Error(`--${name} is missing`);
  const binaries = [given.old, given.new].map((binary) => path.resolve(binary));
  const settings = { seed: given.seed, services: loadServices(given.proto), apis: await acceptedApis(binaries[0]) };
  const [before, now] = await Promise.all(binaries.map((binary) => record(binary, settings, given.area ?? AREAS)));
  if (given.record) fs.writeFileSync(given.record, JSON.stringify({ before, now }));
  const report = compare(before, now, given.corrected ? JSON.parse(fs.readFileSync(given.corrected, 'utf8')) : []);
  // A mistake in the settings of a newer API would leave its steps out for good.
  const accepted = await acceptedApis(binaries[1]);
  report.rejectedApis = NEWER_APIS.filter((api) => !accepted.includes(api));
  console.log(JSON.stringify(report, null, 2));
  return [report.differences, report.unfinished, report.unused].every((faults) => Object.keys(faults).length === 0);
}

main().then(
  (isSame) => process.stdout.write('', () => process.exit(isSame ? 0 : 1)),
  (error) => {
    console.error(error);
    process.exit(2);
  },
);
