// @ts-check
// The first page: every stage with its health. Outages come first.

import { takeResult } from './changes.js';
import { addressOf, ago, cells, count, h, partsOf, plural, table, withCode } from './dom.js';
import { clusterNotice, hasOutage, healthBadge, outageNotice } from './health.js';
import { watchApis } from './overview.js';
import { failedShare } from './routes.js';

/** @typedef {import('./overview.js').Stage} Stage */

/** One dead backend can break many stages. The table must stay in sight. */
const NOTICES_MAX = 3;
const COLUMNS = ['API / stage', 'Health', 'Connections', 'Requests', 'Failed', 'Deployment'];

/** @param {Stage} stage */
function countsOf({ apiId, name, served }) {
  if (!served) return ['–', '–', '–'];
  /** @type {Record<string, number>[]} */
  const routes = served.routes;
  const total = (/** @type {string} */ key) => routes.reduce((sum, route) => sum + route[key], served.unroutedMessages);
  const requests = total('requests');
  return [count(served.connections), count(requests), failedShare({ requests, failures: total('failures') }, { api: apiId, stage: name })];
}

/** @param {Stage} stage */
function sourceOf({ isFromFile, deployed }) {
  if (isFromFile || !deployed) return h('span', { class: 'faint' }, isFromFile ? 'from a file' : '–');
  const { deployment, author, atMs } = deployed.history[0];
  return h('span', {}, deployment, h('span', { class: 'faint' }, ` by ${author}, ${ago(atMs)}`));
}

/** @param {Stage} stage */
function rowOf(stage) {
  const { apiId, name } = stage;
  const link = h('a', { id: `stage ${apiId} ${name}`, class: 'text', href: addressOf('api', { id: apiId, stage: name }) }, h('b', {}, apiId), ` / ${name}`);
  return cells(link, healthBadge(stage), ...countsOf(stage), sourceOf(stage));
}

/** @param {import('./overview.js').Overview} overview */
function listOf({ stages, problems, cluster, hasDeployments }) {
  const undeployed = problems.filter(({ kind, apiId }) => kind === 'missing' && stages.every((stage) => stage.apiId !== apiId));
  const rows = [...stages.filter(hasOutage), ...stages.filter((stage) => !hasOutage(stage))].map(rowOf);
  const empty = cluster ? 'There is no API yet. Choose Create API, or run `posthorn deploy`.' : 'There is no API for which your token has the permission `inspect` or `deploy`.';
  return [
    (rows.length > 0 || hasDeployments) && table(COLUMNS, rows, withCode(empty)),
    undeployed.length > 0 && h('p', { class: 'faint' }, `Granted, but not deployed: ${undeployed.map(({ apiId }) => apiId).join(', ')}.`),
    rows.length > 0 && h('p', { class: 'hint' },
      withCode(cluster ? 'Requests and failures are those of the last five minutes, at all nodes.' : 'Health and traffic need the permission `inspect`.')),
  ];
}

/** @param {HTMLElement} view */
export function showApis(view) {
  const page = h('div', { class: 'parts' });
  const draw = partsOf(page);
  const result = takeResult();
  view.replaceChildren(h('div', { class: 'row between title' }, h('h1', {}, 'APIs'), h('a', { class: 'button main', href: '#edit' }, 'Create API')), result, page);
  result.focus();
  return watchApis('', (overview) => {
    const outages = overview.stages.filter(hasOutage);
    const others = outages.length - NOTICES_MAX;
    draw(outages.map(({ deployedApi }) => deployedApi?.revision).join(), [
      clusterNotice(overview),
      [outages.slice(0, NOTICES_MAX).map(outageNotice), others > 0 && h('p', { class: 'notice danger' }, `The table lists ${plural(others, 'more stage')} with an outage.`)],
      listOf(overview),
    ]);
  });
}
