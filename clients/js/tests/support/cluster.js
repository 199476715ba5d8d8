// Starts `posthorn dev` with a backend and an issuer of tokens, for the tests of one file.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { generateKeyPairSync, randomInt, sign } from 'node:crypto';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';

const { publicKey, privateKey } = generateKeyPairSync('ec', { namedCurve: 'P-256' });
const base64 = (value) => Buffer.from(JSON.stringify(value)).toString('base64url');

export function tokenOf(user, { seconds = 600, ...claims } = {}) {
  const exp = Math.ceil(Date.now() / 1000 + seconds);
  const signed = `${base64({ alg: 'ES256', kid: 'key' })}.${base64({ iss: 'https://login.test/', aud: 'app', sub: user, exp, ...claims })}`;
  return `${signed}.${sign('sha256', Buffer.from(signed), { key: privateKey, dsaEncoding: 'ieee-p1363' }).toString('base64url')}`;
}

/** Remembers the events of each user. `replies` has functions by user, which may return a `status` and a `body`. */
async function startBackend() {
  const [events, replies] = [[], new Map()];
  const server = createServer(async (request, response) => {
    const { requestContext: { routeKey: route, disconnectStatusCode: code }, body } = JSON.parse(await text(request));
    const event = { user: request.headers['posthorn-user-id'], name: request.headers['posthorn-event'], route, body, code };
    events.push(event);
    const reply = await replies.get(event.user)?.(event);
    response.writeHead(reply?.status ?? 200).end(reply?.body ?? (route === '$default' ? body : ''));
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const eventsOf = (user, route) => events.filter((event) => event.user === user && event.route === route);
  return { server, replies, eventsOf };
}

export async function startCluster(nodes = 1) {
  const binary = process.env.POSTHORN_UNDER_TEST;
  assert(binary, 'set POSTHORN_UNDER_TEST to the path of the binary posthorn');
  const { server, ...backend } = await startBackend();
  const folder = mkdtempSync(join(tmpdir(), 'posthorn-client-'));
  const [keys, api] = [join(folder, 'keys.json'), join(folder, 'api.yaml')];
  writeFileSync(keys, JSON.stringify({ keys: [{ ...publicKey.export({ format: 'jwk' }), kid: 'key', alg: 'ES256' }] }));
  const template = readFileSync(new URL('api.yaml', import.meta.url), 'utf8');
  writeFileSync(api, template.replace('BACKEND', `http://127.0.0.1:${server.address().port}/`).replace('KEYS', keys));

  // An address of its own, so that its ports are free.
  const ip = `127.255.${randomInt(255)}.${randomInt(1, 255)}`;
  const dev = spawn(binary, ['dev', '--json', '--nodes', nodes, '--ip', ip, '--base-port', 18080, '--api-file', api]);
  let log = '';
  dev.stderr.on('data', (chunk) => (log += chunk));
  process.once('exit', () => dev.kill());
  const exited = once(dev, 'close');
  const [line] = await Promise.race([once(createInterface(dev.stdout), 'line'), exited]);
  assert.equal(typeof line, 'string', log);
  const ready = JSON.parse(line).nodes;
  const hosts = ready.map(({ url }) => new URL(url).host);
  const { api: apiHost, admin } = ready.at(-1);

  async function post(url, body) {
    const response = await fetch(url, { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) });
    const answer = await response.text();
    assert(response.ok, `${url}: ${response.status} ${answer}`);
    return answer && JSON.parse(answer);
  }
  return {
    ...backend,
    hosts,
    apiHost,
    /** `to` is such as `@groups/room`. */
    publish: (to, data) => post(`http://${apiHost}/prod/${to}`, data),
    /** Calls a method of `GroupService`. */
    call: (method, audience, request) =>
      post(`http://${admin}/console/call/posthorn.v1.GroupService/${method}`, { audience: { apiId: 'app', stage: 'prod', ...audience }, ...request }),
    hasStandby: async (connectionId) =>
      JSON.stringify(await post(`http://${admin}/console/call/posthorn.v1.ConnectionService/GetConnection`, { connectionId })).includes('standbyNodeId'),
    kill(node) {
      const children = readFileSync(`/proc/${dev.pid}/task/${dev.pid}/children`, 'utf8').trim().split(' ');
      process.kill(Number(children.find((pid) => readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes(`node-${node}.yaml`))), 'SIGKILL');
    },
    async stop() {
      // The second signal kills the nodes.
      dev.kill('SIGTERM');
      dev.kill('SIGINT');
      await exited;
      server.close().closeAllConnections();
      rmSync(folder, { recursive: true });
    },
  };
}
