// The driver of the conformance suite for this library, and the model for those of other languages. See ../../conformance/README.md.
import { createInterface } from 'node:readline';
import { connect } from 'posthorn-client';
import { WebSocket } from 'ws';

/** Clients, joins and questions, by their IDs. */
const clients = new Map();
const joins = new Map();
const questions = new Map();
let lastQuestion = 0;

const report = (on, id, more) => process.stdout.write(`${JSON.stringify({ on, id, ...more })}\n`);

function toData(value) {
  if (value === undefined) return undefined;
  if (value instanceof Uint8Array) return { bytes: Buffer.from(value).toString('base64') };
  return typeof value === 'string' ? { text: value } : { json: value };
}

const fromData = (data) => (data?.bytes === undefined ? (data?.text ?? data?.json) : Buffer.from(data.bytes, 'base64'));

const toError = (error) => error && { code: error.code, message: error.message, reason: error.reason, data: toData(error.data) };

const ask = (id, what) =>
  new Promise((resolve, reject) => {
    questions.set(++lastQuestion, ({ value, error }) => (error ? reject(new Error(error)) : resolve(value)));
    report('question', id, { what, question: lastQuestion });
  });

/** The IDs of the clients with `retryHandlers`. */
const retrying = new Set();

const handlersOf = (id, client = id) => ({
  onMessage(data, { group, fromUserId, event, dataType, position, isLast, key, removed }) {
    report('message', id, { data: toData(data), group, fromUserId, event, dataType, position, isLast, key, removed });
    if (retrying.has(client)) return ask(client, 'store');
  },
  onReset: (reset) => report('reset', id, reset),
  onOnline: (users, count, group, userData) => report('online', id, { users, count, group, userData: userData && Object.fromEntries(userData) }),
});

function start({ id, options }) {
  if (options.retryHandlers) retrying.add(id);
  const client = connect(() => ask(id, 'url'), {
    ...options,
    ...handlersOf(id),
    WebSocket,
    token: () => ask(id, 'token'),
    onRemoved: (group) => report('removed', id, { group }),
    onError: (error) => report('error', id, { error: toError(error) }),
    onPositions: (positions) => report('positions', id, { positions }),
  });
  client.onState((state, cause) => report('state', id, { state, cause: toError(cause), connectionId: client.connectionId, userId: client.userId }));
  clients.set(id, client);
}

function join(client, { id, client: clientId, group, options: { values, ...options } }) {
  const own = {};
  const onError = (error) => report('ended', id, { error: toError(error) });
  const onValues = (all, { isComplete }) => Object.assign(own, { all, isComplete });
  joins.set(id, own);
  try {
    own.membership = client.join(group, { ...options, ...handlersOf(id, clientId), onError, onValues: values ? onValues : undefined });
    own.membership.joined.then((isJoined) => isJoined && report('joined', id));
  } catch (error) {
    onError(error);
  }
}

function perform(command) {
  const { do: action, id } = command;
  const client = clients.get(command.client);
  const own = joins.get(command.join);
  switch (action) {
    case 'connect':
      return start(command);
    case 'answer':
      return questions.get(command.question)(command);
    case 'join':
      return join(client, command);
    case 'leave':
      own.membership?.leave();
      return report('ended', command.join);
    case 'values':
      return report('result', id, { values: own.all && [...own.all].map(([key, value]) => ({ key, data: toData(value) })), isComplete: own.isComplete });
    case 'request':
    case 'send':
    case 'sendToGroup':
      return client[action](command.name, fromData(command.data), command.options).then(
        (reply) => report('result', id, { data: toData(reply) }),
        (error) => report('result', id, { error: toError(error) }),
      );
    default:
      // pause, resume, networkChanged, wake and close.
      return client[action]();
  }
}

for await (const line of createInterface(process.stdin)) perform(JSON.parse(line));
process.exit();
