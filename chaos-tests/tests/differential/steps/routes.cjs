// The messages of plain clients: the choice of a route, templates, models and integration responses.

const { TEXTS, TYPES } = require('../values.cjs');

module.exports = async (run) => {
  const client = await run.client('plain', { api: 'mapped' });
  const routed = async (message, reply = { body: 'reply' }) => {
    run.backend.replies.message = reply;
    client.send(message);
    return { frames: await client.answers(), events: run.backend.events.take() };
  };
  const values = { absent: undefined, ...TYPES, ...TEXTS, quotes: `"'\\/<>`, word: run.chance('value').word() };
  await run.each('action', { ...values, reserved: '$connect', 'one-way': 'oneWay' }, (action) => routed({ action }));
  const messages = {
    empty: '',
    text: 'hello',
    list: '["oneWay"]',
    broken: '{"action":"oneWay"',
    twice: '{"action":"oneWay","action":"context"}',
    digits: '{"action":"json","value":[1.10,1e3,12345678901234567890]}',
    bytes: Buffer.from([0xff, 0]),
    context: { action: 'context' },
  };
  await run.each('message', messages, (message) => routed(message));
  for (const action of ['json', 'path', 'util', 'model']) await run.each(action, values, (value) => routed({ action, value }));
  await run.each('requestId', values, (requestId) => routed({ action: 'model', requestId }));
  for (const status of [201, 302, 404, 500]) {
    const bodies = { json: '{"value":"é"}', text: 'é', empty: '' };
    await run.each(`response/status=${status}`, bodies, (body) => routed({ action: 'json' }, { status, body }));
  }
};
