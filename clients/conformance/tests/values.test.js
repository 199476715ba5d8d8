// No name or value changes between an HTTP backend and the client.
import assert from 'node:assert/strict';
import { after, describe } from 'node:test';

import { countOf, it } from './support/cases.js';
import { startCluster } from './support/cluster.js';
import { range, seeded, startUser, until } from './support/user.js';

const cluster = await startCluster(2);
after(() => cluster.stop());

const TRAPS = ['1.10', 'null', 'false', '{"a":1}', '[]', '110000000000000000123', '%41', '+', ',', '=', ' ', '"', '\\', '/', '\n', '\0', 'ü', '\ufffd', '\ufeff'];
function textOf(random) {
  const piece = () => (random(2) ? TRAPS[random(TRAPS.length)] : String.fromCodePoint(random([0x80, 0x800, 0x110000][random(3)])).toWellFormed());
  return range(random(4)).map(piece).join('');
}

/** `body` is what a backend has, and `value` what the application has. */
function payloadOf(random) {
  const [text, bytes] = [textOf(random), Uint8Array.from(range(random(6)), () => random(256))];
  const json = [JSON.stringify(text), `{"n":1${random(1e9)}${random(1e9)}123.10,${JSON.stringify(text)}:[null]}`, 'false'][random(3)];
  return [{ type: 'text', body: text, value: text }, { type: 'binary', body: bytes, value: bytes }, { type: 'json', body: json, value: JSON.parse(json) }][random(3)];
}

const post = (path, body, headers) => fetch(`http://${cluster.apiHost}/prod/${path}`, { method: 'POST', headers, body: Buffer.from(body) });
const exact = (name) => `UTF-8''${encodeURIComponent(name)}`;

describe('random', { concurrency: true }, () => {
  it('payloads with a named type arrive unchanged', async (t) => {
    const random = seeded('payloads');
    let answer;
    const user = await startUser(t, cluster, { claims: { posthornGroups: 'plain,kept-all', posthornRoles: 'webpubsub.sendToGroup' }, reply: ({ name }) => name && answer });
    await user.open();
    for (const { type, body, value } of range(countOf({ full: 150, quick: 50 })).map(() => payloadOf(random))) {
      const headers = { 'posthorn-data-type': type };
      [answer, user.messages.length, user.received.length] = [{ headers, body }, 0, 0];
      assert.deepEqual(await user.client.request('echo', value), value);
      const event = user.events('$default').at(-1);
      const read = { text: String, json: JSON.parse, binary: (bytes) => Uint8Array.from(bytes) }[event.headers['posthorn-data-type']];
      assert.deepEqual(read(Buffer.from(event.body ?? '', event.isBase64Encoded ? 'base64' : 'utf8')), value);
      for (const path of ['@groups/plain', '@groups/kept-all', `@users/${user.name}`, `@connections/${user.client.connectionId}`]) await post(path, body, headers);
      await until(() => user.messages, Array(4).fill(value));
      // JavaScript would round a long number, so this looks at the frames.
      if (type === 'json') assert.equal(user.received.filter((text) => text.endsWith(`"data":${body}}`)).length, 5);
      await user.client.sendToGroup('plain', value);
      await until(() => user.messages[4], value);
    }
  });

  it('names arrive unchanged', async (t) => {
    const random = seeded('names');
    for (const round of range(countOf({ full: 40, quick: 15 }))) {
      const [name, renamed, ...groups] = range(5).map((index) => `${textOf(random)}n${round}-${index}${textOf(random)}`);
      const reply = ({ headers }) => ({
        headers: { 'posthorn-group*': exact(groups[1]), ...(round % 2 ? { 'posthorn-user-id*': exact(renamed) } : { 'posthorn-user-id': headers['posthorn-user-id'] }) },
      });
      const [seen, expected] = [[], round % 2 ? renamed : name];
      const onMessage = (_, { group }) => seen.push(group ?? user.client.userId);
      const user = await startUser(t, cluster, { name, claims: { posthornGroups: [groups[0]] }, reply, onMessage });
      await user.open();
      assert(await user.join(groups[2], { onMessage }).joined);
      assert.equal(JSON.parse(cluster.eventsOf(expected, '$mayJoin')[0].body).group, groups[2]);
      for (const group of groups) await cluster.publish(`@groups/${encodeURIComponent(group)}`, 1);
      await cluster.publish(`@users/${encodeURIComponent(expected)}`, 1);
      // Different topics have no order.
      await until(() => [...seen].sort(), [...groups, expected].sort());
      user.client.close();
    }
  });
});
