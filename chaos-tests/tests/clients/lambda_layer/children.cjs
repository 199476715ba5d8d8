// A function that starts itself in three ways, with three environments. Each child prints whether it has the layer.
const { fork, spawn } = require('node:child_process');
const { once } = require('node:events');
const { writeSync } = require('node:fs');
const { Worker } = require('node:worker_threads');

async function startChildren() {
  const withoutToken = { ...process.env };
  delete withoutToken.POSTHORN_TOKEN;
  for (const env of [process.env, withoutToken, {}]) {
    await once(fork(__filename, ['child'], { env }), 'exit');
    await once(spawn(process.execPath, [...process.execArgv, __filename, 'child'], { env, stdio: 'inherit' }), 'exit');
    await once(new Worker(__filename, { argv: ['child'], env }), 'exit');
  }
}

if (process.argv[2] === 'child') writeSync(1, fetch.name === 'fetchWithToken' ? 'layer\n' : 'plain\n');
else startChildren();
