// Runs a script in a Chromium that nothing inspects. Playwright would copy each frame of a WebSocket, which slows the page down.
import { spawn } from 'node:child_process';
import { EventEmitter, once } from 'node:events';
import { mkdtempSync, readFileSync } from 'node:fs';
import { rm } from 'node:fs/promises';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { text } from 'node:stream/consumers';

const FLAGS = ['--headless', '--disable-gpu', '--no-first-run', '--disable-background-networking', '--disable-component-update'];

/** The script can import `/posthorn.js`. Its `report(name, value)` is an event of the result. */
export async function runInPage(t, script) {
  const reports = new EventEmitter();
  const prelude = 'const report = (name, value) => fetch(`/${name}`, { method: "POST", body: JSON.stringify(value ?? null) });';
  const server = createServer(async (request, response) => {
    if (request.method === 'POST') reports.emit(request.url.slice(1), JSON.parse(await text(request)));
    const isLibrary = request.url === '/posthorn.js';
    response.writeHead(200, { 'content-type': isLibrary ? 'text/javascript' : 'text/html' });
    response.end(isLibrary ? readFileSync(new URL('../../dist/posthorn.js', import.meta.url)) : `<script type="module">${prelude}${script}</script>`);
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const profile = mkdtempSync(`${tmpdir()}/posthorn-`);
  const flags = [...FLAGS, ...(process.getuid() === 0 ? ['--no-sandbox'] : []), `--user-data-dir=${profile}`];
  const browser = spawn(process.env.CHROMIUM ?? 'chromium', [...flags, `http://127.0.0.1:${server.address().port}/`], { stdio: 'ignore' });
  const exited = once(browser, 'exit');
  t.after(async () => {
    browser.kill();
    await exited;
    server.close().closeAllConnections();
    await rm(profile, { recursive: true, force: true, maxRetries: 10 });
  });
  return reports;
}
