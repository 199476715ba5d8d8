// Versions of values, arrivals, and the rate limit of a connection.

const { audience } = require('../calls.cjs');
const { oddJson } = require('../values.cjs');

const API = 'limited';

async function versions(run) {
  const changes = {
    ...Object.fromEntries(Object.entries(oddJson(0)).map(([label, version]) => [label, { version }])),
    same: { version: 7 },
    older: { version: 6 },
    'other-writer': { version: 6, writer: 'other' },
    'older-removal': { version: 6, removes: true, text: undefined },
    'newer-removal': { version: 8, removes: true, text: undefined },
  };
  await run.each('version', changes, async (change, label) => {
    const to = audience({ apiId: API, group: `values-${label}` });
    await run.calls.grpc('Publish', { audience: to, key: 'a', text: 'first', version: 7 });
    const answer = await run.calls.json('Publish', { audience: to, key: 'a', text: 'second', ...change });
    return { answer, values: await run.calls.grpc('ReadValues', { audience: to }) };
  });
}

async function arrivals(run) {
  const publish = (members, arrivalWaitMs) => run.calls.json('Publish', { audience: audience({ apiId: API, ...members }), text: 'offer', arrivalWaitMs });
  await run.each('arrival/absent', oddJson(0), (wait) => publish({ userId: 'history-absent' }, wait));
  await run.each('arrival/without-history', { user: { userId: 'ann' }, group: { group: 'room' } }, (members) => publish(members, 50));
  await run.step('arrival/acknowledged', async () => {
    const phone = await run.client('reliable', { api: API, user: 'history-present' });
    const answer = publish({ userId: 'history-present' }, 20_000);
    const frames = await phone.until('offer');
    phone.send({ type: 'sequenceAck', sequenceId: frames.at(-1).sequenceId });
    return { frames, answer: await answer };
  });
}

module.exports = async (run) => {
  if (!run.hasApi(API)) return;
  await versions(run);
  await arrivals(run);
  await run.step('throttle', async () => {
    const client = await run.client('hub', { api: API });
    const answers = [];
    for (const ackId of [1, 2, 3]) answers.push(await client.ask({ type: 'event', event: 'oneWay', data: 0, ackId }));
    return answers;
  });
};
