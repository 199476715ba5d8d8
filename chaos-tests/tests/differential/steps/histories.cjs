// Histories and latest values: where clients begin, what they get if they are behind, and reading over HTTP.
//
// A post can overtake the messages of a history, so these steps publish their sentinel to the history itself.

const { setTimeout: sleep } = require('node:timers/promises');
const { SENTINEL } = require('../clients.cjs');

/** More than the three seconds for which a node holds all messages for a client that is behind. */
const BEHIND_MS = 3500;

function publish(run, group, body, query = '', api = 'main') {
  return run.calls.http('POST', `/${api}/prod/@groups/${group}${query}`, { body, headers: { 'content-type': 'text/plain' } });
}

/** Returns the positions. */
async function fill(run, group, count) {
  const positions = [];
  for (let number = 1; number <= count; number++) positions.push((await publish(run, group, `message ${number}`)).body.position);
  return positions;
}

async function starts(run) {
  // The history keeps five of seven. These steps begin within the last three, so that the sentinel drops none of their messages.
  const queries = {
    live: () => '',
    last: () => 'history_last=2',
    'last-zero': () => 'history_last=0',
    after: (positions) => `history_after=${positions[4]}`,
    'after-and-last': (positions) => `history_after=${positions[5]}&history_last=3`,
    notices: () => 'notices=joined',
  };
  for (const kind of ['plain', 'envelopes', 'stream', 'hub', 'reliable']) {
    for (const prefix of ['history', 'replay']) {
      await run.each(`start/${prefix}/${kind}`, queries, async (queryOf, name) => {
        const group = `${prefix}-${kind}-${name}`;
        const positions = await fill(run, group, 7);
        const client = await run.client(kind, { groups: group, query: queryOf(positions) });
        // Once the client has read all, it is certain which messages it gets live.
        if (name.startsWith('after') || name === 'last') await client.frames.find((frame) => JSON.stringify(frame).includes('message 7'));
        await publish(run, group, SENTINEL, '?ends=true');
        return { positions, frames: await client.until(SENTINEL) };
      });
    }
    await run.step(`start/expired/${kind}`, async () => {
      const positions = await fill(run, `history-expired-${kind}`, 7);
      const client = await run.client(kind, { groups: `history-expired-${kind}`, query: `history_after=${positions[0]}` });
      return { handshake: client.handshake, frames: await client.until('message 7') };
    });
  }
}

async function reads(run) {
  const positions = await fill(run, 'history-read', 7);
  const read = (query, group = 'history-read') => run.calls.http('GET', `/main/prod/@groups/${group}/history?${query}`);
  const fixed = ['', 'last=2', 'last=0', 'last=-1', 'page_size=2', 'page_size=1001', 'after=', 'after=a', 'unknown=1'];
  const queries = {
    ...Object.fromEntries(fixed.map((query) => [query, query])),
    after: `after=${positions[4]}`,
    expired: `after=${positions[0]}`,
    future: `after=${positions[0].replace(/^\d+/, 99)}`,
    'after-and-last': `after=${positions[4]}&last=1`,
  };
  await run.each('read', queries, (query) => read(query));
  await run.step('read/of-another-history', () => read(queries.after, 'history-other'));
  await run.step('read/not-kept', () => read('', 'room'));
  await run.step('end-and-delete', async () => [
    await publish(run, 'history-read', 'last', '?ends=true'),
    await publish(run, 'history-read', 'late'),
    await read('last=1'),
    await run.calls.http('DELETE', '/main/prod/@groups/history-read/history'),
    await publish(run, 'history-read', 'again'),
    await read(queries.after),
  ]);
  await run.step('of-a-user', async () => {
    await run.calls.http('POST', '/main/prod/@users/history-ann', { body: 'earlier' });
    return (await run.client('envelopes', { user: 'history-ann', query: 'history_last=1' })).until('earlier');
  });
}

/** A reliable client that neither acknowledges nor answers Pings stays behind, however fast the machine is. */
async function behind(run, group, count) {
  const client = await run.client('reliable', { groups: group, socket: { autoPong: false } });
  let published = 0;
  const more = () => publish(run, group, `${++published} `.padEnd(64 * 1024, 'x'));
  while (published < count) await more();
  const catchUp = async (last) => {
    const acknowledge = () => client.send({ type: 'sequenceAck', sequenceId: client.frames.items.at(-1)?.sequenceId ?? 0 });
    client.socket.on('message', acknowledge);
    acknowledge();
    await client.frames.find(({ data }) => String(data).startsWith(last));
    return client.frames.take().map(({ data }) => data.notice ?? data.split(' ')[0]);
  };
  return { client, more, catchUp };
}

async function slowReaders(run) {
  await run.step('slow/order-beside-a-history', async () => {
    const { client, catchUp } = await behind(run, 'long-order', 4);
    await run.calls.http('POST', `/main/prod/@connections/${client.id}`, { body: 'post' });
    await client.frames.find(({ data }) => data === 'post');
    return { isPostLast: (await catchUp('4 ')).at(-1) === 'post' };
  });
  await run.step('slow/far-behind', async () => {
    const { more, catchUp } = await behind(run, 'history-behind', 19);
    // Time is the input here, and a longer wait has the same result.
    await sleep(BEHIND_MS);
    await more();
    return { notices: (await catchUp('20 ')).filter((name) => !Number(name)) };
  });
}

async function values(run) {
  const read = (group, query = '') => run.calls.http('GET', `/latest/prod/@groups/${group}/values${query}`);
  const set = (group, query, body = 'new') => publish(run, group, body, `?${query}`, 'latest');
  const queries = [
    'key=a', 'key=c', 'key=', '', 'key=%D0%90', `key=${'x'.repeat(2000)}`, 'key=a&removes=true', 'key=a&remove=true', 'removes=true',
    'transient=true', 'key=a&transient=true', 'key=a&ends=true',
  ];
  for (const [number, query] of queries.entries()) {
    for (const [name, body] of Object.entries({ text: 'new', empty: '' })) {
      await run.step(`values/${query.slice(0, 24)}/${name}`, async () => {
        const group = `values-${number}-${name}`;
        await set(group, 'key=a', 'old');
        return [await set(group, query, body), await read(group)];
      });
    }
  }
  await run.step('values/full', async () => {
    const answers = [];
    for (const key of 'abcd') answers.push(await set('values-full', `key=${key}`));
    return answers;
  });
  for (const query of ['page_size=2', 'page_size=a', 'page_token=a', 'unknown=1']) {
    await run.step(`values/read/${query}`, () => read('values-full', `?${query}`));
  }
  for (const kind of ['envelopes', 'stream', 'hub']) {
    await run.step(`values/join/${kind}`, async () => {
      const client = await run.client(kind, { api: 'latest', groups: 'values-full' });
      return client.until('"notice":"synced"');
    });
  }
  await run.step('transient', async () => {
    const client = await run.client('envelopes', { api: 'latest', groups: 'history-transient' });
    await client.until('joined');
    return [await set('history-transient', 'transient=true'), await client.received()];
  });
}

module.exports = async (run) => {
  await starts(run);
  await reads(run);
  await slowReaders(run);
  if (run.hasApi('latest')) await values(run);
};
