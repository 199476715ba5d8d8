// @ts-check
// One API: the URLs and the history of each deployed stage, or else the definition from its file.

import { act, call, endpoints, ifDenied, oneAtATime, refreshEndpoints, repeat } from './api.js';
import { connectionsUrls, fullUrl, lines, messageFor } from './apis.js';
import { documentOf, listDeployments, settingsOf, withStage } from './deployments.js';
import { addressOf, button, cells, clock, facts, field, h, heading, redraw, table } from './dom.js';
import { savedDraft } from './draft.js';
import { ask, review } from './review.js';
import { format, keysOf, parse } from './settings.js';

/** @typedef {Record<string, any>} Answer A message of the API, as JSON. */

/** The result of a change, until the page has shown it. */
let result = '';

/** @type {(apiId: string, text: string) => void} */
export const showResult = (apiId, text) => {
  result = text;
  const address = addressOf('api', { id: apiId });
  if (location.hash === address) dispatchEvent(new Event('hashchange'));
  else location.hash = address;
};

/** @type {(api: Answer, request: Answer, words: Parameters<typeof review>[1]) => Promise<void>} */
const change = async ({ apiId, revision, isHiddenByFile }, request, words) => {
  const done = await review({ apiId, expectedRevision: revision, behindFile: isHiddenByFile, ...request }, words).catch((error) => {
    throw error.code === 'Aborted' ? new Error('nothing was deployed: someone else has just changed this API. Check its history, and try again') : error;
  });
  if (done) showResult(apiId, done);
};

/** @type {(api: Answer, stage: Answer) => Promise<void>} */
const promote = async (api, { name: from, deployment }) => {
  const source = await settingsOf(api.apiId, deployment);
  const known = new Set([...api.stages.map((/** @type {Answer} */ { name }) => name), ...keysOf(source.stages), 'prod']);
  const others = [...known].filter((name) => name !== from);
  const content = [
    h('p', { class: 'faint' }, `Another stage gets deployment ${deployment}, with the settings that this deployment has for that stage. The stage is created if it does not exist.`),
    field('Target stage', 'to', { value: others[0], list: 'stages', required: true, autofocus: true, autocomplete: 'off', autocapitalize: 'off' }),
    h('datalist', { id: 'stages' }, others.map((value) => h('option', { value }))),
  ];
  const answer = await ask({ title: `Promote ${from}`, action: 'Review', content, submit: async (values) => values });
  const to = answer?.to.trim();
  if (!to) return;
  const { settings, remark } = await withStage(source, { api, from, to });
  const request = settings === source ? { deployment } : { document: documentOf(api.apiId, settings) };
  await change(api, { ...request, stages: [to] },
    { title: `Promote ${from} to ${to}`, action: 'Promote', remark, note: `Promoted from ${from} (deployment ${deployment})` });
};

/** @type {(api: Answer, stage: Answer, deployment: number) => Promise<void>} */
const rollBack = (api, stage, deployment) => change(api, { deployment, stages: [stage.name] },
  { title: `Roll ${stage.name} back to deployment ${deployment}`, action: 'Roll back', note: `Rolled back from deployment ${stage.deployment}` });

/** @type {(apiId: string, deployment: number) => Promise<void>} */
const download = async (apiId, deployment) => {
  const text = format({ apis: { [apiId]: await settingsOf(apiId, deployment) } });
  h('a', { href: `data:application/json,${encodeURIComponent(`${text}\n`)}`, download: `${apiId}-${deployment}.json` }).click();
};

/** @type {(api: Answer, stage: Answer) => HTMLElement} */
const history = (api, stage) => {
  const row = (/** @type {Answer} */ { deployment, atMs, author, note }, /** @type {number} */ place) => {
    /** @type {(text: string, task: () => Promise<void>) => HTMLElement} */
    const action = (text, task) => button(text, oneAtATime(task), { id: `${text} ${stage.name} ${deployment} ${atMs}`, class: 'quiet' });
    return cells(h('span', {}, deployment, ' ', place === 0 && h('span', { class: 'badge live' }, 'current')), clock(atMs), author, h('span', { class: 'text' }, note || '–'),
      api.mayDeploy && h('div', { class: 'row end' },
        deployment !== stage.deployment && !stage.isClosing && action('Roll back', () => rollBack(api, stage, deployment)),
        action('Download', () => download(api.apiId, deployment))));
  };
  return table(['Deployment', 'Time', 'Author', 'Note', ''], stage.history.map(row), '');
};

/** @type {(api: Answer, stage: Answer, mapped: string[]) => Promise<HTMLElement>} */
const stagePanel = async (api, stage, mapped) => {
  const { apiId, mayDeploy } = api;
  const { name, deployment, isClosing } = stage;
  const { document, maskedDocument } = await call('DeploymentService/GetDeployment', { apiId, deployment });
  const definition = parse(document || maskedDocument);
  const { routes, route_selection_expression: expression } = definition.apis[apiId];
  const route = keysOf(routes).find((key) => !key.startsWith('$')) ?? '$default';
  const served = endpoints.stages.find((/** @type {Answer} */ own) => own.api === apiId && own.stage === name);
  const urls = served?.isOnlyMapped ? mapped : [`/${apiId}/${name}`, ...mapped];
  /** @type {(text: string, view: string, more?: Answer) => HTMLElement} */
  const link = (text, view, more) => h('a', { id: `${view} ${name}`, class: 'button', href: addressOf(view, { api: apiId, stage: name, ...more }) }, text);
  return h('section', { class: 'panel api stage', 'aria-label': `Stage ${name}` },
    h('div', { class: 'row between' }, h('h2', {}, h('span', { class: 'faint' }, 'Stage '), name),
      isClosing ? h('span', { class: 'badge' }, 'being removed') : h('div', { class: 'row' },
        served && link('Try it', 'client', { route, text: messageFor(expression ?? '$request.body.action', route) }),
        mayDeploy && [link(savedDraft(apiId, name) ? 'Continue draft' : 'Edit', 'edit'), button('Promote', oneAtATime(() => promote(api, stage)), { id: `promote ${name}` })])),
    facts({
      'WebSocket URL': served?.isPlain === false ? '' : h('code', {}, lines(urls.map(fullUrl))),
      'Hub URL': served?.isHub ? h('code', {}, fullUrl(`/client/hubs/${apiId}.${name}`)) : '',
      '@connections URL': h('code', {}, lines(connectionsUrls(apiId, name, urls))),
    }),
    history(api, stage),
    h('details', {}, h('summary', {}, 'Definition'), h('pre', { class: 'source' }, format(definition))));
};

/** @param {Answer} api */
async function stagePanels(api) {
  const [{ apis }] = await Promise.all([call('AdminService/ListApis').catch(ifDenied({ apis: [] })), refreshEndpoints()]);
  /** @type {{ name: string, urls: string[] }[]} */
  const inspected = apis.find((/** @type {Answer} */ own) => own.apiId === api.apiId)?.stages ?? [];
  const mappedUrls = (/** @type {Answer} */ { name }) => inspected.find((own) => own.name === name)?.urls.filter((url) => !url.startsWith('/')) ?? [];
  return [
    api.isHiddenByFile && h('p', { class: 'notice' }, 'This node serves a file with the same API name. These deployments take effect once the file is removed.'),
    await Promise.all(api.stages.map((/** @type {Answer} */ stage) => stagePanel(api, stage, mappedUrls(stage)))),
  ];
}

/** @type {(view: HTMLElement, parameters: URLSearchParams) => Promise<void>} */
export const showStages = (view, parameters) => {
  const apiId = parameters.get('id') ?? '';
  const list = h('div');
  const status = h('p', { class: 'notice success', role: 'status', tabindex: -1, hidden: !result }, result);
  result = '';
  view.replaceChildren(heading(apiId), status, list);
  status.focus();
  let drawnRevision = '';
  return repeat(async () => {
    const api = (await listDeployments(apiId)).apis.find((own) => own.apiId === apiId);
    if (api?.revision === drawnRevision) return;
    // Someone else has changed the API since that result.
    if (drawnRevision) status.hidden = true;
    const panels = api ? await stagePanels(api) : table([], [], 'This API has no deployment.');
    if (redraw(list, panels)) drawnRevision = api?.revision ?? '';
  });
};

/** @type {(view: HTMLElement, parameters: URLSearchParams) => Promise<void>} */
export const showDefinition = (view, parameters) => act(async () => {
  const apiId = parameters.get('id') ?? '';
  const { file, maskedDocument } = await call('DeploymentService/GetDeployment', { apiId });
  view.replaceChildren(heading(apiId), h('section', { class: 'panel stack' },
    h('p', {}, 'This API is read-only here. To change it, edit the file ', h('code', {}, file), ' at each node. Values that may be secrets are masked.'),
    h('pre', { class: 'source' }, format(parse(maskedDocument)))));
});
