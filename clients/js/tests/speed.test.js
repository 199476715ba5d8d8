// The client follows a fast stream with the default settings of the node and of the library.
// A debug build or a busy machine passes on fewer messages than it is offered, so each test prints its actual rate.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { after, it } from 'node:test';
import { promisify } from 'node:util';
import { WebSocket } from 'ws';

import { runInPage } from './support/bare-page.js';
import { startCluster, tokenOf } from '../../conformance/tests/support/cluster.js';

const PER_SECOND = 10_000;
const COUNT = PER_SECOND * (process.env.SPEED_S ?? 2);
// A test fails when its messages stop, not when they are slow. Its timeout only ends a test whose browser hangs.
const SILENCE_MAX_MS = 30_000;
const TIMEOUT_MS = 600_000 + COUNT / 2;
const cluster = await startCluster();
after(() => cluster.stop());

/** Runs in Node.js and in the page. Ends at the last message, at the first that is missing, or after a long silence. */
async function follow({ module, url, token, group, count, silenceMaxMs, WebSocket }) {
  const client = (await import(module)).connect(url, { token: () => token, WebSocket });
  let [received, began, end, silence] = [0];
  globalThis.followed = new Promise((resolve) => {
    end = (problem) => resolve({ received, problem, ms: performance.now() - began });
  }).finally(() => {
    clearTimeout(silence);
    return client.close();
  });
  const awaitNextMessage = () => {
    clearTimeout(silence);
    silence = setTimeout(() => end('silence'), silenceMaxMs);
  };
  const onMessage = ({ number }) => {
    awaitNextMessage();
    began ??= performance.now();
    if (number !== received) end(`message ${number}`);
    else if (++received === count) end('none');
  };
  await client.join(group, { onMessage, onReset: ({ reason }) => end(reason) }).joined;
  awaitNextMessage();
  client.onState((state, cause) => state === 'open' || end(`${state} ${cause?.message}`));
}

for (const place of ['Node.js', 'Chromium']) {
  for (const group of [`kept-${place}`.replace('.', ''), `plain-${place}`]) {
    it(`${place} follows ${group}, whose node is offered ${PER_SECOND} messages a second`, { timeout: TIMEOUT_MS }, async (t) => {
      const settings = { url: `ws://${cluster.hosts[0]}/client/hubs/app`, token: tokenOf('fast'), group, count: COUNT, silenceMaxMs: SILENCE_MAX_MS };
      const script = `await (${follow})(${JSON.stringify({ ...settings, module: '/posthorn.js' })}); report('joined'); report('end', await followed);`;
      const page = place === 'Chromium' && (await runInPage(t, script));
      const ended = page && once(page, 'end');
      await (page ? once(page, 'joined') : follow({ ...settings, module: 'posthorn-client', WebSocket }));
      const program = [`${import.meta.dirname}/support/stream.js`, cluster.apiHost, group, PER_SECOND, COUNT];
      const published = promisify(execFile)(process.execPath, program, { signal: t.signal });
      const followed = page ? ended.then(([report]) => report) : globalThis.followed;
      // A failure of the publisher ends the wait, and so does a silence while the publisher still waits.
      const { ms, ...result } = await Promise.race([followed, published.then(() => followed)]);
      t.diagnostic(`${Math.round((result.received / ms) * 1000)} messages a second`);
      assert.deepEqual(result, { received: COUNT, problem: 'none' });
      await published;
    });
  }
}
