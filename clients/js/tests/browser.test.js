// Pages in Chromium use the module that nodes serve, and the React example of the README works.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { get } from 'node:http';
import { text } from 'node:stream/consumers';
import { after, it } from 'node:test';
import { build } from 'esbuild';

import { startBrowser } from './support/browser.js';
import { startCluster, tokenOf } from '../../conformance/tests/support/cluster.js';
import { startProxy } from '../../conformance/tests/support/proxy.js';
import { until } from './support/user.js';

const [cluster, browser] = await Promise.all([startCluster(), startBrowser()]);
after(() => Promise.all([cluster.stop(), browser.stop()]));
const module = `http://${cluster.hosts[0]}/client/posthorn.js`;
const read = (file) => readFileSync(new URL(`../${file}`, import.meta.url), 'utf8');

/** A page whose client has joined the group `kept-USER`. It has `client`, and what that has got in `seen`. */
async function openClient(t, user, { seconds, ...options } = {}) {
  const [page, proxy] = [await browser.open(t), await startProxy(cluster.hosts[0])];
  t.after(() => proxy.stop());
  await page.exposeFunction('token', () => tokenOf(user, { seconds }));
  await page.evaluate(async ({ module, url, user, options }) => {
    const seen = (globalThis.seen = []);
    globalThis.client = (await import(module)).connect(url, { token: globalThis.token, ...options });
    await globalThis.client.join(`kept-${user}`, { onMessage: (data) => seen.push(data), onReset: (reset) => seen.push(reset) }).joined;
  }, { module, url: `ws://${proxy.host}/client/hubs/app`, user, options });
  return { page, proxy, seen: () => page.evaluate(() => globalThis.seen), publish: (data) => cluster.publish(`@groups/kept-${user}`, data) };
}

it('a node serves the module, compressed for those who ask', async () => {
  const compressed = await fetch(`${module}?v=1`);
  const headers = ['content-type', 'content-encoding', 'cache-control'].map((name) => compressed.headers.get(name));
  assert.deepEqual(headers, ['text/javascript; charset=utf-8', 'gzip', 'max-age=300']);
  assert.equal(await compressed.text(), read('dist/posthorn.js'));
  assert.equal(await text(await new Promise((resolve) => get(module, resolve))), read('dist/posthorn.js'));
  assert.equal((await fetch(module, { method: 'POST' })).status, 405);
});

it('a page that is frozen until its token has expired misses nothing', async (t) => {
  const { page, seen, publish } = await openClient(t, 'frozen', { seconds: 3 });
  await publish(0);
  await until(seen, [0]);
  // Chromium freezes only hidden pages, but its debugger stops any.
  const session = await page.context().newCDPSession(page);
  await session.send('Debugger.enable');
  await session.send('Debugger.pause');
  await publish(1);
  await until(() => cluster.eventsOf('frozen', '$disconnect').length, 1);
  await publish(2);
  await session.send('Debugger.disable');
  await until(seen, [0, 1, 2]);
});

it('a page checks its socket when it wakes, long before the next ping', async (t) => {
  const { page, proxy, seen, publish } = await openClient(t, 'woken', { pingAfterMs: 600_000, patienceMs: 1000 });
  const expected = [];
  for (const name of ['online', 'visibilitychange', 'resume']) {
    proxy.stall();
    await publish(name);
    await page.evaluate((name) => (name === 'online' ? window : document).dispatchEvent(new Event(name)), name);
    expected.push(name);
    await until(seen, expected);
  }
});

it('a page that is left sends its last events, and ends its connection at once', async (t) => {
  const { page } = await openClient(t, 'leaving');
  await page.evaluate(() => {
    addEventListener('pagehide', () => globalThis.client.send('note', 'pagehide'));
    document.addEventListener('visibilitychange', () => globalThis.client.send('note', 'hidden'));
  });
  await page.goto('about:blank');
  await until(() => cluster.eventsOf('leaving', 'note').map(({ body }) => body).sort(), ['hidden', 'pagehide']);
  await until(() => cluster.eventsOf('leaving', '$disconnect').map(({ code }) => code), [1000]);
});

it('the React example shows each message once under StrictMode', async (t) => {
  const example = read('README.md').match(/```jsx\n(.*?)```/s)[1].replace('wss://ws.example.com/client/hubs/orders.prod', `ws://${cluster.hosts[0]}/client/hubs/app`);
  const contents = `${example}
    import { StrictMode } from 'react';
    import { createRoot } from 'react-dom/client';
    const root = createRoot(document.getElementById('root'));
    globalThis.show = (group) => root.render(<StrictMode>{group && <Statuses group={group} />}</StrictMode>);`;
  const stdin = { contents, loader: 'jsx', resolveDir: import.meta.dirname };
  const built = await build({ stdin, bundle: true, write: false, jsx: 'automatic', define: { 'process.env.NODE_ENV': '"development"' } });
  browser.files.set('/app.js', built.outputFiles[0].text);
  const page = await browser.open(t);
  const problems = [];
  page.on('pageerror', (error) => problems.push(error)).on('console', (line) => line.type() === 'error' && problems.push(line.text()));
  await page.addScriptTag({ url: '/app.js' });
  const shown = () => page.locator('li').allTextContents();
  for (const group of ['kept-order-1', 'kept-order-2']) {
    await cluster.publish(`@groups/${group}`, { status: `${group} is packed` });
    await page.evaluate((group) => globalThis.show(group), group);
    await until(shown, [`${group} is packed`]);
    await cluster.publish(`@groups/${group}`, { status: 'shipped' });
    await until(shown, [`${group} is packed`, 'shipped']);
    await page.evaluate(() => globalThis.show());
    await until(async () => Number((await cluster.call('CountConnections', { group })).connections ?? 0), 0);
  }
  assert.deepEqual([problems, cluster.eventsOf('visitor', '$connect').length], [[], 1]);
});
