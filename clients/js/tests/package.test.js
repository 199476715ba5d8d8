// The committed build is current and small, and its package works outside the repository.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, it } from 'node:test';
import { promisify } from 'node:util';
import { gzipSync } from 'node:zlib';

import { startCluster, tokenOf } from '../../conformance/tests/support/cluster.js';

const root = join(import.meta.dirname, '..');
const folder = mkdtempSync(join(tmpdir(), 'posthorn-package-'));
after(() => rmSync(folder, { recursive: true }));
const run = (program, ...options) => promisify(execFile)(program, options, { cwd: folder }).then(({ stdout }) => stdout, (error) => assert.fail(`${error}${error.stdout}`));

it('dist is the build of src, and the module has less than 10 KiB with gzip', async (t) => {
  await run(process.execPath, join(root, 'build.js'), 'built');
  const files = (path) => readdirSync(path).map((name) => `${name}\n${readFileSync(join(path, name))}`).join();
  assert(files(join(root, 'dist')) === files(join(folder, 'built')), 'dist is outdated: run `npm run build`');
  const { length } = gzipSync(readFileSync(join(root, 'dist/posthorn.js')));
  t.diagnostic(`${length} bytes`);
  assert(length < 10 * 1024);
});

it('the package installs, has types and runs', async (t) => {
  const cluster = await startCluster();
  t.after(() => cluster.stop());
  writeFileSync(join(folder, 'package.json'), '{ "type": "module" }');
  const [{ filename }] = JSON.parse(await run('npm', 'pack', '--json', root));
  await run('npm', 'install', '--offline', '--no-audit', '--no-fund', filename);
  writeFileSync(join(folder, 'app.ts'), `
    import { type Client, connect, PosthornError } from 'posthorn-client';
    const client: Client = connect('ws://${cluster.hosts[0]}/client/hubs/app', { token: async () => '${tokenOf('packed')}', WebSocket });
    await client.join('order-7', { onMessage: (data: { status: string }, { position }) => console.log(data.status, position) }).joined;
    const { item } = await client.request<{ item: number }>('echo', { item: 7 });
    client.close();
    // @ts-expect-error: an event has a name.
    const error = await client.request(7).catch((error) => error);
    console.log(item, error instanceof PosthornError && error.code);`);
  await run(join(root, 'node_modules/.bin/tsc'), '--strict', '--skipDefaultLibCheck', '--target', 'es2022', '--module', 'nodenext', 'app.ts');
  // The process ends by itself, so a closed client leaves no timer.
  assert.equal(await run(process.execPath, '--experimental-websocket', 'app.js'), '7 not sent\n');
});
