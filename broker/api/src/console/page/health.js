// @ts-check
// How a stage and the cluster are doing. The nodes decide whether a stage is failing, by the rule of the alert.

import { oneAtATime } from './api.js';
import { unlinkedCells } from './cells.js';
import { rollBack } from './changes.js';
import { addressOf, ago, button, count, h, sentence, withCode } from './dom.js';
import { isError, reasonOf } from './failures.js';
import { troubleOf } from './nodes.js';
import { isFailing } from './overview.js';
import { failsOften, isSlow } from './routes.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */
/** @typedef {import('./overview.js').Stage} Stage */
/** @typedef {import('./overview.js').Problem} Problem */

/** Requests that began before a deployment can still fail for this long. */
const ROLLOUT_MS = 5000;
/** Nodes with an older protocol do not count clients. */
const COUNTING_PROTOCOL = 7;

/** @param {Stage} stage */
const unserved = ({ problems }) => problems.filter(({ kind }) => kind === 'unserved');

/** @param {Stage} stage */
export const hasOutage = (stage) => isFailing(stage.served) || unserved(stage).length > 0;

/** @param {number[]} ids */
const nodesNamed = (ids) => `${ids.length === 1 ? 'Node' : 'Nodes'} ${ids.join(', ')}`;

/** @param {Problem} problem */
export const problemText = ({ nodeIds, text }) => withCode(sentence(`${nodesNamed(nodeIds)}: ${text}`));

/**
 * @param {Stage} stage
 * @returns {{ level: 'bad' | 'warn' | 'good' | 'idle', text: string }}
 */
function healthOf(stage) {
  const { served, deployed, deployedApi, problems } = stage;
  if (deployed?.isClosing) return { level: 'warn', text: 'being removed' };
  if (unserved(stage).length) return { level: 'bad', text: 'not served' };
  if (isFailing(served)) return { level: 'bad', text: 'failing' };
  if (stage.lacksLeader) return { level: 'warn', text: 'no new clients' };
  if (!served) return { level: 'idle', text: deployedApi?.isHiddenByFile ? 'hidden by a file' : 'unknown' };
  const clients = (/** @type {string} */ outcome) => (served.handshakes?.[outcome] ?? 0) + (served.messages?.[outcome] ?? 0);
  if (clients('failed') || served.routes.some(failsOften)) return { level: 'warn', text: 'recent failures' };
  if (clients('rejected') > clients('served')) return { level: 'warn', text: 'recent rejections' };
  if (served.routes.some(isSlow)) return { level: 'warn', text: 'slow' };
  if (problems.some(({ kind }) => kind !== 'hidden')) return { level: 'warn', text: 'check the definition' };
  return clients('served') || served.connections ? { level: 'good', text: 'healthy' } : { level: 'idle', text: 'idle' };
}

/** @param {Stage} stage */
export function healthBadge(stage) {
  const { level, text } = healthOf(stage);
  return h('span', { class: `health is-${level}` }, text);
}

/** @type {(health: Answer | undefined, requests: string) => string | false} */
const symptom = (health, requests) => !!health?.isFailing && `${requests} have ${health.failed >= health.rejected ? 'failed' : 'been rejected'} in the last two minutes. `;

/** @param {Stage} stage */
function causesOf({ served, failures }) {
  const isSuffered = (/** @type {Answer} */ { route }) => route !== '$disconnect' && served?.[route === '$connect' ? 'handshakes' : 'messages']?.isFailing;
  return failures.filter((own) => isError(own) && isSuffered(own));
}

/**
 * Whether the latest deployment seems to have ended the failures. A stage counts as failing for two more minutes.
 * @param {Stage} stage
 */
function isRepaired(stage) {
  const causes = causesOf(stage);
  const servedAtMs = stage.deployed?.history[0].atMs + ROLLOUT_MS;
  const hasBegunBefore = causes.some(({ firstAtMs }) => firstAtMs < servedAtMs - ROLLOUT_MS);
  return hasBegunBefore && !unserved(stage).length && causes.every(({ requests }) => requests[0].atMs < servedAtMs);
}

/** @param {Stage} stage */
function mainCause(stage) {
  const [failure] = causesOf(stage)
    .sort((one, other) => other.recentCount - one.recentCount || other.requests[0].atMs - one.requests[0].atMs);
  if (!failure) return false;
  const { route, recentCount, requests: [{ error, atMs }] } = failure;
  return h('p', {}, h('b', {}, 'Most frequent cause: '), reasonOf(failure), !!route && [' on ', h('code', {}, route)], ` (${count(recentCount)} in the last minute, the latest ${ago(atMs)}).`,
    !!error && h('code', { class: 'error' }, error));
}

/** @param {Stage} stage */
function latestChange({ isFromFile, deployed }) {
  if (isFromFile) return h('p', {}, 'The stage is defined in a file. If that file has just changed, restore its previous version.');
  if (!deployed) return false;
  const { deployment, author, atMs, note } = deployed.history[0];
  return h('p', {}, h('b', {}, 'Latest change: '), `deployment ${deployment} by ${author}, ${ago(atMs)}`, note ? `: ${note}` : '.');
}

/**
 * Says what clients suffer, why, and what changed last.
 * @param {Stage} stage
 */
export function outageNotice(stage) {
  const { apiId, name, isFromFile, served, deployedApi, deployed } = stage;
  const title = `${apiId} / ${name} is ${unserved(stage).length ? 'not served' : 'failing'}`;
  const previous = deployed?.previousDeployment;
  // A stage counts as failing for a while after its rollback, and a second rollback would undo the first.
  const offersRollback = !isFromFile && deployedApi?.mayDeploy && previous > 0 && previous < deployed?.deployment && !deployed?.isClosing
    && !isRepaired(stage);
  return h('section', { class: 'notice danger outage stack', 'aria-label': title },
    h('h2', {}, h('a', { id: `outage ${apiId} ${name}`, href: addressOf('api', { id: apiId, stage: name }) }, title)),
    unserved(stage).map((problem) => h('p', {}, 'Clients get status 503. ', problemText(problem))),
    isFailing(served) && h('p', {}, symptom(served?.handshakes, 'Handshakes of new clients'), symptom(served?.messages, 'Messages from clients')),
    mainCause(stage), latestChange(stage), isRepaired(stage) && h('p', {}, 'No request has failed since this change.'),
    h('div', { class: 'row' },
      h('a', { id: `failures ${apiId} ${name}`, class: 'button', href: addressOf('failures', { api: apiId, stage: name }) }, 'Show failures'),
      !!offersRollback && button(`Roll back to deployment ${previous}`, oneAtATime(() => rollBack(deployedApi, deployed ?? {}, previous)), { id: `undo ${apiId} ${name}` })));
}

/**
 * False if the cluster is healthy.
 * @param {import('./overview.js').Overview} overview
 */
export function clusterNotice({ cluster, problems, missingNodeIds }) {
  if (!cluster) return false;
  /** @type {Answer[]} */
  const nodes = cluster.nodes;
  const troubles = nodes.map((node) => troubleOf(node, nodes));
  const nodesWith = (/** @type {unknown} */ trouble) => nodes.filter((_, place) => troubles[place] === trouble).map(({ nodeId }) => nodeId);
  const hasLeader = cluster.leaderNodeId !== undefined;
  const uncounted = nodes.filter(({ protocolVersionMax }) => protocolVersionMax > 0 && protocolVersionMax < COUNTING_PROTOCOL).map(({ nodeId }) => nodeId);
  const lines = [
    ...[...new Set(troubles)].filter(Boolean).map((trouble) => `${nodesNamed(nodesWith(trouble))}: ${trouble}.`),
    ...unlinkedCells(nodes).map((cellId) => `A link to cell ${cellId} is down.`),
    ...problems.filter(({ apiId }) => !apiId).map(problemText),
    ...uncounted.length ? [`Connections and health on this page lack ${nodesNamed(uncounted).toLowerCase()}, because of an older release.`] : [],
    ...missingNodeIds.length ? [`The numbers on this page lack the traffic of ${nodesNamed(missingNodeIds).toLowerCase()}.`] : [],
  ];
  if (hasLeader && !lines.length) return false;
  return h('section', { class: `notice ${hasLeader ? '' : 'danger'}`, 'aria-label': 'Health of the cluster' },
    h('b', {}, hasLeader ? 'The cluster needs attention. ' : 'The cluster has no leader, so new clients cannot connect. '), lines.map((line) => [line, ' ']),
    h('a', { id: 'show-cluster', href: '#cluster' }, 'Show the cluster'));
}
