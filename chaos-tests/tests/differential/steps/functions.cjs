// What clients get for the result of a Lambda function: at `$connect`, for a message, and for a join.

const API = 'function';

const RESULTS = {
  ordinary: { statusCode: 200, body: 'saved' },
  empty: {},
  null: null,
  text: 'saved',
  'only-body': { body: 'saved' },
  'misspelled-status': { status: 403 },
  ...Object.fromEntries([0, 99, 403, 500, 600, '200', 'ok', null].map((statusCode) => [`status=${statusCode}`, { statusCode, body: 'saved' }])),
  'object-body': { statusCode: 200, body: {} },
  base64: { statusCode: 200, body: '/wA=', isBase64Encoded: true },
  'null-headers': { statusCode: 200, headers: null, multiValueHeaders: null, body: 'saved' },
  'null-header': { statusCode: 200, headers: { 'X-Own': null }, body: 'saved' },
  'null-multi-value-header': { statusCode: 200, multiValueHeaders: { 'X-Own': [null] }, body: 'saved' },
  'null-role': { statusCode: 200, headers: { 'Posthorn-Role': null }, body: 'saved' },
  'empty-subprotocol': { statusCode: 200, headers: { 'Sec-WebSocket-Protocol': '' }, body: 'saved' },
};

module.exports = async (run) => {
  if (!run.hasApi(API)) return;
  await run.each('connect', RESULTS, async (returned) => {
    run.backend.replies.connect = { returned };
    const client = await run.client('plain', { api: API });
    return { status: client.handshake.status, membership: await client.membership() };
  });
  for (const action of ['bid', 'oneWay']) {
    await run.each(action, RESULTS, async (returned) => {
      const client = await run.client('plain', { api: API });
      run.backend.replies.message = { returned };
      client.send({ action });
      return client.answers();
    });
  }
  await run.each('mayJoin', RESULTS, async (returned) => {
    const client = await run.client('hub', { api: API });
    run.backend.replies.mayJoin = { returned };
    const { success, error } = await client.ask({ type: 'joinGroup', group: 'room', ackId: 1 });
    return { success, refusal: error?.name ?? null };
  });
};
