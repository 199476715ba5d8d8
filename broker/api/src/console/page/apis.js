// @ts-check
// The APIs that this node serves: their stages, routes, integrations and authorizers.

import { call, endpoints, ifDenied, repeat, shown } from './api.js';
import { listDeployments } from './deployments.js';
import { addressOf, cells, facts, h, redraw, table } from './dom.js';
import { COUNT_COLUMNS, COUNTS_REFRESH_MS, countsOf, missingCounts } from './routes.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */

/** @param {string} url A path at this node, or a host with a path. Only the proxy before a host knows its scheme. */
export const fullUrl = (url) => (url.startsWith('/') ? `${endpoints.isSecure ? 'wss' : 'ws'}://${location.hostname}:${endpoints.port}${url}` : url);

/**
 * Where backends reach the clients of a stage.
 * @param {string} api
 * @param {string} stage
 * @param {string[]} urls Those of its clients.
 */
export function connectionsUrls(api, stage, urls) {
  const { stages, backends: { isSecure, port } } = endpoints;
  const isOnlyMapped = stages.some((/** @type {Answer} */ one) => one.api === api && one.stage === stage && one.isOnlyMapped);
  const own = isOnlyMapped ? urls.filter((url) => !url.startsWith('/')) : [`${isSecure ? 'https' : 'http'}://${location.hostname}:${port}/${api}/${stage}`];
  return own.map((url) => `${url.replace(/\/$/, '')}/@connections`);
}

/** @param {string[]} texts */
export const lines = (texts) => (texts.length ? texts.map((text) => h('div', {}, text)) : 'none');

/**
 * A message that selects the route. Empty unless the expression is one field of the body.
 * @param {string} expression
 * @param {string} key
 */
export function messageFor(expression, key) {
  const path = expression.match(/^\$\{?request\.body((?:\.[\w-]+)+)\}?$/)?.[1].split('.').slice(1);
  if (!path || key.startsWith('$')) return '';
  return JSON.stringify(path.reduceRight((/** @type {unknown} */ inner, name) => ({ [name]: inner }), key));
}

/**
 * @param {Answer} api
 * @param {Answer} stage
 */
function stagePart({ apiId, routeSelectionExpression }, { name, urls, clients, authorizers, routes }) {
  const row = (/** @type {Answer} */ route) => {
    const { key, integrationId, integrationType, integrationUri } = route;
    const href = addressOf('client', { api: apiId, stage: name, route: key, text: messageFor(routeSelectionExpression, key) });
    return cells(h('a', { id: `route ${apiId} ${name} ${key}`, href }, key),
      h('span', { class: 'text' }, integrationId || '–', ' ', h('span', { class: 'faint' }, integrationType), h('div', { class: 'code' }, integrationUri)),
      route.isTwoWay ? 'yes' : 'no', ...countsOf({ ...route, apiId, stage: name }));
  };
  // Another stage can take the short name of a hub away.
  const lasting = urls.map((/** @type {string} */ url) => (url === `/client/hubs/${apiId}` ? `${url}.${name}` : url));
  return [
    facts({
      Stage: h('b', {}, name),
      URLs: h('code', {}, lines(lasting.map(fullUrl))),
      '@connections URL': h('code', {}, lines(connectionsUrls(apiId, name, urls))),
      Clients: clients.join(', '),
      Authorizers: lines(authorizers),
    }),
    table(['Route', 'Integration', 'Two-way', ...COUNT_COLUMNS], routes.map(row), 'This stage has no routes.'),
  ];
}

/**
 * @param {Answer} api
 * @param {Answer[]} nodes
 */
function servedPart(api, nodes) {
  // Unreachable nodes and those of earlier releases have no digest.
  const others = nodes.filter((node) => node.definitionsDigest && node.apiDigests[api.apiId] !== api.digest);
  return [
    h('div', { class: 'row between faint' },
      h('span', {}, 'Routes are selected by ', h('code', {}, api.routeSelectionExpression)), !!api.digest && h('span', {}, 'digest ', h('code', {}, api.digest))),
    others.map(({ nodeId, apiDigests }) => h('p', { class: 'bad' }, `Node ${nodeId} has ${apiDigests[api.apiId] ? 'another' : 'no'} definition of this API.`)),
    api.stages.map((/** @type {Answer} */ stage) => stagePart(api, stage)),
  ];
}

/**
 * @param {string} apiId
 * @param {{ served: Answer[], deployed: Answer[], nodes: Answer[] }} known
 */
function apiPanel(apiId, { served, deployed, nodes }) {
  const api = served.find((own) => own.apiId === apiId);
  const stored = deployed.find((own) => own.apiId === apiId);
  const isFromFile = api !== undefined && (stored?.isHiddenByFile ?? nodes.some((node) => node.apiDigests[apiId] === api.digest));
  /** @type {(text: string, view: string) => HTMLElement} */
  const link = (text, view) => h('a', { id: `${view} ${apiId}`, class: 'button', href: addressOf(view, { id: apiId }) }, text);
  const problems = nodes.flatMap(({ nodeId, deploymentProblems }) => deploymentProblems.filter((/** @type {Answer} */ own) => own.apiId === apiId)
    .map((/** @type {Answer} */ { stage, text }) => h('p', { class: 'bad' }, `Node ${nodeId}${stage && `, stage ${stage}`}: ${text}`)));
  return h('section', { class: 'panel api', 'aria-label': `API ${apiId}` },
    h('div', { class: 'row between' }, h('div', { class: 'row' }, h('h2', {}, apiId), isFromFile && h('span', { class: 'badge' }, 'from a file')),
      h('div', { class: 'row' }, isFromFile && link('Definition', 'definition'), stored && link(stored.mayDeploy ? 'Edit and deploy' : 'Deployments', 'api'))),
    problems,
    api ? servedPart(api, isFromFile ? nodes : []) : facts({ Stages: stored?.stages.map((/** @type {Answer} */ { name }) => name).join(', ') }));
}

/** @param {HTMLElement} view */
export function showApis(view) {
  const list = h('div');
  view.replaceChildren(h('div', { class: 'row between title' }, h('h1', {}, 'APIs'), h('a', { class: 'button main', href: '#edit' }, 'Create API')),
    h('p', { class: 'faint' }, 'The definitions of this node, and the requests of the last five minutes at all nodes. Select a route to try it.'), list);
  /** @type {{ served: Answer[], nodes: Answer[], missingNodeIds: number[] } | undefined} */
  let inspected;
  /** @type {Answer[]} */
  let deployed = [];
  const draw = () => {
    if (!inspected) return;
    const known = { ...inspected, deployed };
    const ids = [...new Set([...known.served, ...deployed].map(({ apiId }) => apiId))];
    redraw(list, missingCounts(known.missingNodeIds),
      ids.length ? ids.map((id) => apiPanel(id, known)) : table([], [], 'This node has no API that you may inspect or deploy.'));
  };
  // Only this call needs a quorum, so the others do not wait for it.
  repeat(async () => {
    deployed = (await listDeployments().catch(ifDenied({ apis: [] }))).apis;
    draw();
  }, shown, COUNTS_REFRESH_MS);
  return repeat(async () => {
    const [{ apis = [], missingNodeIds = [] }, { cluster }] = await Promise.all([call('AdminService/ListApis'), call('AdminService/GetCluster')]).catch(ifDenied([{}, {}]));
    inspected = { served: apis, nodes: cluster?.nodes ?? [], missingNodeIds };
    draw();
  }, shown, COUNTS_REFRESH_MS);
}
