// @ts-check
// Promotes, rolls back and removes a deployed stage, and lists its deployments.

import { ask, oneAtATime } from './actions.js';
import { call, codeOf } from './calls.js';
import { NAME_RULE, isStageName, settingsOf, stageOf } from './deployments.js';
import { addressOf, button, cells, clock, field, h, plural, table, withCode } from './dom.js';
import { may } from './endpoints.js';
import { withinApi } from './faults.js';
import { dryRun, review } from './review.js';
import { format } from './settings.js';

/** @import { DeployedApi, DeployedStage, StageChange } from './proto.js' */
/** @import { Request } from './review.js' */

/** The result of a change, until a page has shown it. */
let result = '';

/**
 * Opens the page of an API, or else the list of APIs.
 * @type {(text: string, api?: { id: string, stage?: string }) => void}
 */
export const showResult = (text, api) => {
  result = text;
  const address = api ? addressOf('api', api) : '#apis';
  if (location.hash === address) dispatchEvent(new Event('hashchange'));
  else location.hash = address;
};

/** @returns {HTMLElement} */
export function takeResult() {
  const notice = h('p', { class: 'notice success', role: 'status', tabindex: -1, hidden: !result }, result);
  result = '';
  return notice;
}

/** @type {(done: string) => (error: Error & { code?: string }) => never} */
const ifChanged = (done) => (error) => {
  throw error.code === 'Aborted'
    ? new Error(`nothing was ${done}: someone else has just changed this API. Check its history, and try again`)
    : error;
};

/** @type {(api: DeployedApi, deployment: number, stage: string) => Request} */
const storedRequest = ({ apiId, revision, isHiddenByFile }, deployment, stage) => ({
  apiId,
  deployment,
  stages: [stage],
  expectedRevision: revision,
  behindFile: isHiddenByFile,
});

/** @type {(...values: Parameters<typeof review>) => Promise<void>} */
const change = async (request, preview, words) => {
  const done = await review(request, preview, words).catch(ifChanged('deployed'));
  if (done) showResult(done, { id: request.apiId, stage: request.stages[0] });
};

/** @type {(request: Request) => (error: Error) => never} */
const ifInvalid =
  ({ apiId, stages: [to] }) =>
  (error) => {
    if (codeOf(error) !== 'InvalidArgument') throw error;
    const variable = error.message.match(/has no variable (`.*?`)/)?.[1];
    const reason = variable ? `it has no variable ${variable}` : withinApi(apiId, error.message.split('\n')[0]);
    throw new Error(
      `this deployment does not fit the settings of \`${to}\`: ${reason}. Choose Edit instead, enter \`${to}\` as the Stage name, and complete its settings`,
    );
  };

/** @type {(api: DeployedApi, stage: DeployedStage) => Promise<void>} */
export const promote = async (api, { name: from, deployment }) => {
  const others = [...new Set([...api.stages.map(({ name }) => name), 'prod'])].filter((name) => name !== from);
  const content = [
    h(
      'p',
      { class: 'faint' },
      `Another stage gets the routes, integrations and authorizers of deployment ${deployment}. It keeps its own variables and limits, and is created if it does not exist.`,
    ),
    field('Target stage', 'to', {
      value: others[0],
      list: 'stages',
      required: true,
      autofocus: true,
      onfocus: (/** @type {{ target: HTMLInputElement }} */ { target }) => target.select(),
      autocomplete: 'off',
      autocapitalize: 'off',
    }),
    h(
      'datalist',
      { id: 'stages' },
      others.map((value) => h('option', { value })),
    ),
  ];
  const submit = async (/** @type {Record<string, string>} */ values) => {
    const to = values.to.trim();
    if (!isStageName(to)) throw new Error(NAME_RULE);
    if (to === from) throw new Error(`enter another stage than \`${from}\``);
    const request = { ...storedRequest(api, deployment, to), promotedFrom: from };
    return { to, request, preview: await dryRun(request).catch(ifInvalid(request)) };
  };
  const checked = await ask({ title: `Promote ${api.apiId} / ${from}`, action: 'Review', content, submit }).catch(
    ifChanged('deployed'),
  );
  if (!checked) return;
  await change(checked.request, checked.preview, {
    title: `Promote ${api.apiId} / ${from} to ${checked.to}`,
    action: 'Promote',
    note: `Promoted from ${from} (deployment ${deployment})`,
  });
};

/** @type {(api: DeployedApi, stage: DeployedStage, deployment: number) => Promise<void>} */
export const rollBack = async (api, stage, deployment) => {
  const request = storedRequest(api, deployment, stage.name);
  await change(request, await dryRun(request).catch(ifChanged('deployed')), {
    title: `Roll ${api.apiId} / ${stage.name} back to deployment ${deployment}`,
    action: 'Roll back',
    note: `Rolled back from deployment ${stage.deployment}`,
  });
};

/**
 * Has their number, unless the operator may not inspect the stage, or this node does not serve it.
 * @type {(apiId: string, stage: string) => Promise<string>}
 */
const describeConnections = async (apiId, stage) => {
  const listed = may(['inspect'], { apiId, stage }) ? await call('AdminService/ListApis') : undefined;
  const api = listed?.apis.find((own) => own.apiId === apiId);
  const served = stageOf(api, stage);
  return served ? `the ${plural(served.connections, 'connection')}` : 'all connections';
};

/** @type {(api: DeployedApi, stage: DeployedStage) => Promise<void>} */
export const remove = async ({ apiId, revision, stages }, { name }) => {
  const closed = await describeConnections(apiId, name);
  const content = [
    h(
      'p',
      {},
      `This closes ${closed} of the stage, and deletes its message histories. Keep the backend running until it has received their $disconnect events.`,
    ),
    stages.length === 1 &&
      h(
        'p',
        { class: 'notice danger' },
        `This is the last stage, so the API ${apiId} and all its deployments are deleted, too.`,
      ),
    field(`Type ${name} to confirm`, 'name', {
      required: true,
      autofocus: true,
      autocomplete: 'off',
      autocapitalize: 'off',
    }),
  ];
  const submit = async (/** @type {Record<string, string>} */ values) => {
    if (values.name.trim() !== name) throw new Error(`nothing was removed: the stage's name is ${name}`);
    return call('DeploymentService/RemoveStage', { apiId, stage: name, expectedRevision: revision }).catch((error) => {
      if (codeOf(error) !== 'NotFound') throw error;
      // An attempt whose response was lost may have removed the stage.
      return { isApiRemoved: stages.length === 1, closed: undefined };
    });
  };
  const done = await ask({ title: `Remove ${apiId} / ${name}`, action: 'Remove stage', content, submit }).catch(
    ifChanged('removed'),
  );
  if (!done) return;
  const removed = done.isApiRemoved ? `The API ${apiId}` : `The stage ${name}`;
  const effect = done.closed === undefined ? '' : ` Closed ${plural(done.closed, 'connection')}.`;
  showResult(`${removed} is removed.${effect}`, done.isApiRemoved ? undefined : { id: apiId });
};

/** @type {(apiId: string, deployment: number) => Promise<void>} */
const download = async (apiId, deployment) => {
  const text = format({ apis: { [apiId]: await settingsOf(apiId, deployment) } });
  h('a', {
    href: `data:application/json,${encodeURIComponent(`${text}\n`)}`,
    download: `${apiId}-${deployment}.json`,
  }).click();
};

/** @type {(api: DeployedApi, stage: DeployedStage) => unknown[]} */
export const history = (api, stage) => {
  const row = (/** @type {StageChange} */ { deployment, atMs, author, note }, /** @type {number} */ place) => {
    /** @type {(text: string, task: () => Promise<void>) => HTMLElement} */
    const action = (text, task) =>
      button(text, oneAtATime(task), { id: `${text} ${stage.name} ${deployment} ${atMs}`, class: 'quiet' });
    return cells(
      h('span', {}, deployment, ' ', place === 0 && h('span', { class: 'badge live' }, 'current')),
      clock(atMs),
      author,
      h('span', { class: 'text' }, note || '–'),
      api.mayDeploy &&
        h(
          'div',
          { class: 'row end' },
          deployment !== stage.deployment &&
            !stage.isClosing &&
            action('Roll back', () => rollBack(api, stage, deployment)),
          action('Download', () => download(api.apiId, deployment)),
        ),
    );
  };
  return [
    table(['Deployment', 'Time', 'Author', 'Note', ''], stage.history.map(row), ''),
    !api.mayDeploy &&
      h('p', { class: 'hint' }, withCode(`Changing this API needs the permission \`${api.apiId}/*/deploy\`.`)),
  ];
};
