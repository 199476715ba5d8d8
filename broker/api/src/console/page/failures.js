// The latest failures of clients and backends, at all nodes.

import { onSubmit, repeat } from './api.js';
import { call } from './calls.js';
import { addressOf, ago, cells, clock, count, field, h, redraw, select, table, withCode } from './dom.js';
import { lacking, leftOut, may, stagesWith } from './endpoints.js';
import { readException } from './exceptions.js';
import { lostFailuresNote, wasShutDown } from './restarts.js';

const REASONS = {
  TIMED_OUT: 'The backend did not respond in time',
  UNREACHABLE: 'The backend could not be called',
  INTERRUPTED: 'The call failed',
  FUNCTION_ERROR: 'The function failed',
  INVALID_RESPONSE: 'The response is invalid or too large',
  QUEUE_FULL: 'Too many concurrent calls',
  NOT_MAPPED: 'The request could not be created',
  AUTHORIZER: 'The authorizer failed',
  UNKNOWN_STAGE: 'A client or a backend has named a stage that does not exist',
  GIVEN_UP: 'The call has failed, and is no longer retried',
  NO_ROUTE: 'The message matches no route',
  INVALID_MESSAGE: 'The message does not match the model',
  THROTTLED: 'The client exceeded a rate limit',
  CREDENTIALS: 'The credentials of a client were rejected',
  INVALID_PARAMETER: 'A client sent an invalid position or parameter',
  WARNING: 'The request succeeded, but perhaps not as intended',
  SLOW: 'The backend responded slowly',
  CALLER_CREDENTIALS: 'The credentials of a backend were rejected',
  CALLER_PERMISSION: 'A backend lacked a permission',
  BANNED: 'A banned client was rejected',
  TOO_MANY_BANS: 'A ban was not created: the API has too many bans',
  DROPPED: 'The connection or its node ended before a backend got the message',
  CELL_UNREACHABLE: 'Another cell could not be reached',
  INVALID_HANDSHAKE: 'A request was not a valid WebSocket handshake',
  UNAVAILABLE: 'A node could not accept a client',
  CLOSED: 'A node closed a connection because of an error',
  USER_LIMIT: 'A node closed a connection because its user had too many',
  POST_FAILED: 'A post of a backend failed',
  DISCARDED: 'A node closed a connection before its client had read all messages',
  TLS_CERTIFICATE: 'A TLS handshake failed because of a certificate',
  TLS_HANDSHAKE: 'A client did not complete its TLS handshake',
};

/** Where to look, for the reasons whose cause is neither in the route nor in its backend. */
const ADVICE = {
  TLS_CERTIFICATE: 'If many clients are affected, check the names, the issuer and the expiry of the latest certificate.',
  TLS_HANDSHAKE: 'Scanners and health checks cause these, too. If the address is that of your client, check its TLS settings.',
  INVALID_HANDSHAKE: 'Check that each proxy and load balancer uses HTTP/1.1, and passes on the headers `Upgrade` and `Connection`.',
  UNAVAILABLE: 'Check on the page Cluster that the nodes are ready and not overloaded. If the error names a limit, raise it or add nodes.',
  CLOSED: 'If many clients are affected, check the latest release of your app, and the limit that the error names.',
  POST_FAILED: 'Check what the backend posts, and that its credentials are for this stage.',
  DISCARDED: 'The client had stopped reading, or was too slow. If many clients are affected, send less, or raise `edge.close_timeout_ms`.',
};

/** The field of `StageSummary` that counts a reason. For other reasons, the route decides. */
const KIND_BY_REASON = {
  INVALID_HANDSHAKE: 'handshakes', UNAVAILABLE: 'handshakes', CLOSED: 'ends', DISCARDED: 'ends', USER_LIMIT: 'ends',
  POST_FAILED: 'posts', CALLER_CREDENTIALS: 'posts', CALLER_PERMISSION: 'posts',
};
/** Stands in for the route of a failure that has none. */
const SUBJECTS = { handshakes: 'handshake', messages: 'no route', posts: 'backend', ends: 'connection' };
const RECENT_MS = 60_000;

/** Nodes list the problems of deployed APIs as warnings without a request. The error begins with the kind of problem. */
const PROBLEMS = {
  missing: 'The API had a grant, but no deployment',
  unserved: 'A node could not serve the stage',
  secret: 'A node could not reload a secret',
  hidden: 'A file hid the deployments of the API',
  conflict: 'A file was rejected, because it has the name of a deployed API',
  export: 'A node could not save its export of the deployments',
};

const nameOf = ({ reason }) => String(reason).replace('FAILURE_REASON_', '');
export const adviceOn = (failure) => ADVICE[nameOf(failure)];
export const kindOf = (failure) => KIND_BY_REASON[nameOf(failure)] ?? (failure.route === '$connect' ? 'handshakes' : 'messages');

const isWarning = ({ reason }) => reason === 'FAILURE_REASON_WARNING';
const problemOf = (failure) => (isWarning(failure) && !failure.requests[0].requestId ? PROBLEMS[failure.requests[0].error.split(':')[0]] : undefined);

/** A function's error status is only a warning on a route that ignores it, but the stage counts the request as failed. */
const ignoredStatusOf = (failure) => isWarning(failure) && failure.requests[0].error.match(/^the function returned statusCode ([45]\d\d)/)?.[1];

/** Whether the requests failed. Warnings, slow requests and closes for a user's limit are listed, too. */
export const isError = (failure) => (isWarning(failure) ? !!ignoredStatusOf(failure) : !['SLOW', 'USER_LIMIT'].includes(nameOf(failure)));

export function reasonOf(failure) {
  if (failure.status) return `The backend responded with status ${failure.status}`;
  if (ignoredStatusOf(failure)) return `The function returned status ${ignoredStatusOf(failure)}`;
  return problemOf(failure) ?? REASONS[nameOf(failure)] ?? failure.reason;
}

const isRecent = ({ recentCount, requests }) => recentCount > 0 || Date.now() - requests[0].atMs <= RECENT_MS;

/** A failure that has stopped is grey, not green: it also stops when no client gets that far. */
function frequencyOf(failure) {
  const rate = failure.recentCount > 0 && !problemOf(failure) && h('div', { class: 'rate' }, `${count(failure.recentCount)} per minute`);
  const lastSeen = h('div', { class: 'faint' }, `last seen ${ago(failure.requests[0].atMs)}`);
  return [rate || lastSeen, h('div', { class: 'faint' }, `${count(failure.count)} in total`)];
}

const keyOf = ({ apiId, stage, route, integrationId, reason, status }) => JSON.stringify([apiId, stage, route, integrationId, reason, status]);

/** An element that stays open when the list is drawn again. `opened` has the keys of the open ones. */
function folded(key, opened, summary, content) {
  const ontoggle = ({ target }) => (target.open ? opened.add(key) : opened.delete(key));
  return h('details', { open: opened.has(key), ontoggle }, h('summary', { id: key }, summary), content);
}

function requestRow({ atMs, nodeId, connectionId, requestId, durationMs, error }, previous) {
  return cells(clock(atMs),
    connectionId ? h('a', { id: `${requestId}${connectionId}`, class: 'code', href: `#connections?id=${connectionId}` }, connectionId) : '–',
    h('span', { class: 'code' }, requestId || '–'), nodeId, durationMs === undefined ? '–' : `${count(durationMs)} ms`,
    h('span', { class: 'text' }, error && error === previous?.error ? 'the same' : readException(error).message || '–'));
}

function entry(failure, opened) {
  const { apiId, stage, route, integrationId, requests } = failure;
  const key = keyOf(failure);
  const { message, trace } = readException(requests[0].error);
  const advice = adviceOn(failure);
  const summary = [
    h('b', {}, route || (problemOf(failure) ? 'deployment' : SUBJECTS[kindOf(failure)])),
    h('span', { class: isError(failure) && isRecent(failure) && 'bad' }, reasonOf(failure)),
    h('span', { class: 'faint' }, [[apiId, stage].filter(Boolean).join(' / '), integrationId].filter(Boolean).join(' · ')),
    h('span', { class: 'when' }, frequencyOf(failure)),
    !!message && h('code', { class: 'error' }, message),
    !!advice && h('span', { class: 'advice hint' }, withCode(advice)),
  ];
  return folded(key, opened, summary, [
    !!trace && folded(`trace ${key}`, opened, 'Latest stack trace', h('pre', { class: 'source' }, trace)),
    table(['Time', 'Connection', 'Request ID', 'Node', 'Duration', 'Error'], requests.map((request, place) => requestRow(request, requests[place - 1]))),
  ]);
}

/** Lists failures, below a note on each reason why some may be missing. `noMatch` explains an empty result of a search. */
export function failureList({ failures, missingNodeIds }, cluster, opened, noMatch = '') {
  const lost = lostFailuresNote(cluster);
  const silent = missingNodeIds.filter((node) => !wasShutDown(cluster, node));
  const empty = noMatch || (lost || silent.length ? 'No failure is known.' : 'Nothing has failed since the nodes started.');
  return [
    silent.map((node) => h('p', { class: 'bad' }, `Node ${node} does not respond. Its failures are missing.`)),
    !!lost && h('p', { class: 'hint' }, lost),
    h('div', { class: 'table failures' }, failures.length ? failures.map((failure) => entry(failure, opened)) : h('p', { class: 'empty' }, empty)),
  ];
}

function noMatchText({ text, ...others }) {
  if (text) return 'No failure matches. Nodes keep only the latest 16 requests of each failure, so search their logs for an older one.';
  return Object.values(others).some(Boolean) ? 'No failure matches.' : '';
}

export function showFailures(view, parameters) {
  const opened = new Set();
  const list = h('div');
  let filter = { text: parameters.get('text') ?? '', apiId: parameters.get('api') ?? '', stage: parameters.get('stage') ?? '', route: parameters.get('route') ?? '' };
  let isNew = true;
  const refresh = async () => {
    const asked = filter;
    if (!may(['inspect'], asked)) return redraw(list, lacking('This list', ['inspect'], asked));
    const [listed, { cluster }] = await Promise.all([call('AdminService/ListFailures', asked), call('AdminService/GetCluster')]);
    // An answer for a previous filter may arrive late.
    if (asked !== filter) return;
    if (isNew && asked.text && listed.failures.length === 1) opened.add(keyOf(listed.failures[0]));
    isNew = false;
    redraw(list, failureList(listed, cluster, opened, noMatchText(asked)), leftOut(['inspect']));
  };
  const search = onSubmit((values) => {
    filter = Object.fromEntries(Object.entries(values).map(([name, value]) => [name, value.trim()]));
    isNew = true;
    history.replaceState(null, '', addressOf('failures', { text: filter.text, api: filter.apiId, stage: filter.stage, route: filter.route }));
    return refresh();
  });
  const apis = [...new Set([...stagesWith(['inspect']).map(({ apiId }) => apiId), filter.apiId])].filter(Boolean);
  view.replaceChildren(h('h1', {}, 'Failures'),
    h('p', { class: 'faint' }, 'Plain clients get the request ID with the error. Your backend and the log have it, too.'),
    h('form', { class: 'row', onsubmit: search },
      field('Request, connection, integration, reason or error', 'text', { class: 'wide', value: filter.text }),
      select('API', 'apiId', [['', 'all'], ...apis.map((api) => [api, api])], { chosen: filter.apiId, onchange: ({ target }) => target.form.requestSubmit() }),
      field('Stage', 'stage', { size: 8, value: filter.stage }), field('Route', 'route', { size: 12, value: filter.route }), h('button', { class: 'main' }, 'Search')), list);
  return repeat(refresh);
}
