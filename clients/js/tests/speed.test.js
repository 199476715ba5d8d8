// The client follows a fast stream with the default settings of the node and of the library.
// A debug build or a busy machine passes on fewer messages than it is offered, so each test prints its actual rate.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { after, it } from 'node:test';
import { promisify } from 'node:util';
import { WebSocket } from 'ws';

import { startBrowser } from './support/browser.js';
import { startCluster, tokenOf } from './support/cluster.js';

const PER_SECOND = 10_000;
const COUNT = PER_SECOND * (process.env.SPEED_S ?? 2);
const [cluster, browser] = await Promise.all([startCluster(), startBrowser()]);
after(() => Promise.all([cluster.stop(), browser.stop()]));
browser.files.set('/posthorn.js', readFileSync(new URL('../dist/posthorn.js', import.meta.url)));

/** Runs in Node.js and in the page. Ends at the last message, or at the first that is missing. */
async function follow({ module, url, token, group, count, WebSocket }) {
  const client = (await import(module)).connect(url, { token: () => token, WebSocket });
  let [received, began, end] = [0];
  globalThis.followed = new Promise((resolve) => {
    end = (problem) => resolve({ received, problem, ms: performance.now() - began });
  }).finally(() => client.close());
  const onMessage = ({ number }) => {
    began ??= performance.now();
    if (number !== received) end(`message ${number}`);
    else if (++received === count) end('none');
  };
  await client.join(group, { onMessage, onReset: ({ reason }) => end(reason) }).joined;
  client.onState((state, cause) => state === 'open' || end(`${state} ${cause?.message}`));
}

for (const place of ['Node.js', 'Chromium']) {
  for (const group of [`kept-${place}`.replace('.', ''), `plain-${place}`]) {
    it(`${place} follows ${group}, whose node is offered ${PER_SECOND} messages a second`, { timeout: 60_000 + COUNT / 2 }, async (t) => {
      const settings = { url: `ws://${cluster.hosts[0]}/client/hubs/app`, token: tokenOf('fast'), group, count: COUNT };
      const page = place === 'Chromium' && (await browser.open(t));
      await (page ? page.evaluate(follow, { ...settings, module: '/posthorn.js' }) : follow({ ...settings, module: 'posthorn-client', WebSocket }));
      await promisify(execFile)(process.execPath, [`${import.meta.dirname}/support/stream.js`, cluster.apiHost, group, PER_SECOND, COUNT]);
      const { ms, ...result } = await (page ? page.evaluate(() => globalThis.followed) : globalThis.followed);
      t.diagnostic(`${Math.round((result.received / ms) * 1000)} messages a second`);
      assert.deepEqual(result, { received: COUNT, problem: 'none' });
    });
  }
}
