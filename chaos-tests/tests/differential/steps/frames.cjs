// The frames of hubs' clients with odd values, and the return of a reliable client.

const { audience } = require('../calls.cjs');
const { TYPES, oddJson } = require('../values.cjs');

const ROLES = { role: ['webpubsub.joinLeaveGroup', 'webpubsub.sendToGroup'] };

/** Each of these gets an answer, or ends the connection. */
function frames(word) {
  const data = { dataType: 'text', data: word };
  return {
    joinGroup: { frame: { group: 'other', ackId: 1 }, fields: { group: '', last: 0, after: '' } },
    leaveGroup: { frame: { group: 'room', ackId: 1 }, fields: { group: '' } },
    sendToGroup: { frame: { group: 'room', ackId: 1, ...data }, fields: { group: '', dataType: '', data: '', noEcho: true, ttlSeconds: 0 } },
    event: { frame: { event: 'bid', ackId: 1, ...data }, fields: { event: '', dataType: '', data: '' } },
    invoke: { frame: { target: 'event', event: 'bid', invocationId: '1', ...data }, fields: { target: '', event: '', invocationId: '' } },
  };
}

async function answered(run, frame, claims = ROLES) {
  const client = await run.client('hub', { user: 'ann', groups: 'room', claims });
  run.backend.events.take();
  client.send(frame);
  const answer = await client.frames.remove(({ type }) => ['ack', 'invokeResponse'].includes(type));
  return { answer: answer ?? null, frames: await client.received(), events: run.backend.events.take(), membership: await client.membership() };
}

async function fields(run) {
  const all = frames(run.chance('data').word());
  if (run.hasApi('latest')) {
    Object.assign(all.sendToGroup.fields, { transient: true });
    Object.assign(all.invoke.fields, { idempotencyKey: '' });
  }
  for (const [type, { frame, fields }] of Object.entries(all)) {
    await run.step(`${type}/ordinary`, () => answered(run, { type, ...frame }));
    await run.step(`${type}/unknown-field`, () => answered(run, { type, ...frame, unknown: 1 }));
    await run.step(`${type}/no-role`, () => answered(run, { type, ...frame }, {}));
    for (const [field, example] of Object.entries(fields)) {
      await run.each(`${type}/${field}`, oddJson(example), (value) => answered(run, { type, ...frame, [field]: value }));
    }
  }
  for (const dataType of ['json', 'text', 'binary']) {
    await run.each(`sendToGroup/${dataType}`, TYPES, (data) => answered(run, { type: 'sendToGroup', ...all.sendToGroup.frame, dataType, data }));
  }
}

/** These are handled in order, so a later request shows that they have no answer. */
async function others(run) {
  const event = (ackId) => ({ type: 'event', event: 'oneWay', data: 1, ackId });
  const sequences = {
    ...Object.fromEntries(Object.entries(oddJson(0)).map(([label, ackId]) => [`ackId=${label}`, [event(ackId)]])),
    ping: [{ type: 'ping' }],
    'unknown-type': [{ type: 'unknown' }],
    'no-type': [{}],
    'not-json': ['hello'],
    list: ['[]'],
    empty: [''],
    bytes: [Buffer.from([0xff])],
    sequenceAck: [{ type: 'sequenceAck', sequenceId: 99 }],
  };
  for (const kind of ['hub', 'reliable']) {
    await run.each(kind, sequences, async (sequence) => {
      const client = await run.client(kind);
      for (const frame of sequence) client.send(frame);
      return client.answers();
    });
    await run.step(`${kind}/repeated-ackId`, async () => {
      const client = await run.client(kind);
      return [await client.ask(event(1)), await client.ask(event(1))];
    });
  }
}

async function returns(run) {
  const secrets = { right: (token) => token, wrong: () => 'wrong' };
  await run.each('return', secrets, async (secretOf) => {
    const first = await run.client('reliable', { groups: 'room' });
    const publish = (text) => run.calls.grpc('Publish', { audience: audience({ group: 'room' }), text });
    await publish('acknowledged');
    await publish('unacknowledged');
    first.send({ type: 'sequenceAck', sequenceId: 1 });
    const before = await first.answers();
    first.socket.terminate();
    const meanwhile = await publish('meanwhile');
    const query = `awps_connection_id=${first.id}&awps_reconnection_token=${secretOf(first.handshake.body.reconnectionToken)}`;
    const second = await run.client('reliable', { query });
    const after = await second.until('meanwhile');
    await run.calls.grpc('DeleteConnection', { connectionId: first.id });
    return { first: first.handshake, before, meanwhile, second: second.handshake, after };
  });
}

module.exports = async (run) => {
  await fields(run);
  await others(run);
  await returns(run);
};
