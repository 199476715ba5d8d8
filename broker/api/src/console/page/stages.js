// @ts-check
// The page of an API. It shows one stage at a time: its URLs, traffic, routes, failures and deployments.

import { oneAtATime } from './actions.js';
import { repeat } from './api.js';
import { call, shown } from './calls.js';
import { history, promote, remove, takeResult } from './changes.js';
import { addressOf, button, facts, h, heading, partsOf, table, withCode } from './dom.js';
import { savedDraft } from './draft.js';
import { endpoints } from './endpoints.js';
import { failureList } from './failures.js';
import { clusterNotice, hasOutage, healthBadge, outageNotice, problemText } from './health.js';
import { COUNTS_REFRESH_MS, watchApis } from './overview.js';
import { clientAddress, routesIn, routeTable } from './routes.js';
import { format, parse } from './settings.js';
import { PERIODS_MIN, trafficCharts } from './traffic.js';
import { urlsOf } from './urls.js';

/** @import { GetTrafficResponse } from './proto.js' */
/** @typedef {import('./overview.js').Stage} Stage */

const FAILURES_SHOWN = 5;

/** @type {(title: string, aside?: unknown) => HTMLElement} */
const caption = (title, aside) =>
  h('div', { class: 'row between caption' }, h('h2', {}, title), h('span', { class: 'hint' }, aside));

/** @type {(stages: Stage[], current?: Stage) => HTMLElement | false} */
const tabs = (stages, current) =>
  stages.length > 0 &&
  h(
    'nav',
    { class: 'tabs', 'aria-label': 'Stages' },
    stages.map((stage) =>
      h(
        'a',
        {
          id: `tab ${stage.name}`,
          href: addressOf('api', { id: stage.apiId, stage: stage.name }),
          'aria-current': stage === current && 'page',
        },
        h('b', {}, stage.name),
        ' ',
        healthBadge(stage),
      ),
    ),
  );

/** @param {Stage} stage */
const notices = (stage) => [
  hasOutage(stage) && outageNotice(stage),
  !!stage.deployedApi?.isHiddenByFile &&
    h(
      'p',
      { class: 'notice' },
      'This node serves a file with the same API name. The deployments take effect once the file is removed.',
    ),
  stage.problems
    .filter(({ kind }) => !['unserved', 'hidden'].includes(kind))
    .map((problem) => h('p', { class: 'notice' }, problemText(problem))),
];

/** @type {(stage: Stage, tryAddress: string) => unknown[]} */
const actions = ({ apiId, name, deployedApi, deployed }, tryAddress) => {
  const isServed = endpoints.stages.some((own) => own.api === apiId && own.stage === name);
  const tryIt = isServed && !deployed?.isClosing && h('a', { id: 'try', class: 'button', href: tryAddress }, 'Try it');
  if (!deployed || !deployedApi?.mayDeploy) return [tryIt];
  // A stage that is being restored counts as closing, too.
  const isBeingRemoved = deployed.isClosing && !deployed.isRestoring;
  const removal = button(
    isBeingRemoved ? 'Finish removal' : 'Remove',
    oneAtATime(() => remove(deployedApi, deployed)),
    { id: 'remove', class: 'danger' },
  );
  if (deployed.isClosing) return [removal];
  return [
    tryIt,
    h(
      'a',
      { id: 'edit', class: 'button', href: addressOf('edit', { api: apiId, stage: name }) },
      savedDraft(apiId, name, deployedApi) ? 'Continue draft' : 'Edit',
    ),
    button(
      'Promote',
      oneAtATime(() => promote(deployedApi, deployed)),
      { id: 'promote' },
    ),
    removal,
  ];
};

/** @type {(stage: Stage, settings?: import('./settings.js').Settings) => unknown} */
const authorizersOf = ({ served }, settings) => {
  if (!served && !settings) return '';
  const {
    authorization_type: type,
    authorizer_id: id,
    authorizer_ids: ids,
    api_key_required: needsKey,
  } = settings?.routes?.$connect ?? {};
  /** @type {string[]} */
  const names =
    served?.authorizers ?? [id, ...(ids ?? []), type === 'AWS_IAM' && type, needsKey && 'API key'].filter(Boolean);
  return names.length ? names.map((name) => h('div', {}, name)) : 'none';
};

/** @param {Stage} stage */
const failuresAddress = ({ apiId, name }) => addressOf('failures', { api: apiId, stage: name });

class StagePage {
  result = takeResult();
  top = h('div', { class: 'parts' });
  body = h('section', { class: 'parts stage' });
  #drawTop = partsOf(this.top);
  #drawBody = partsOf(this.body);
  /** @type {Set<string>} The failures that show their requests. */
  #opened = new Set();
  /** @type {import('./overview.js').Overview | undefined} */
  #overview;
  /** @type {GetTrafficResponse | undefined} */
  #traffic;
  /** @type {{ version: string, file: string, document: import('./settings.js').Settings } | undefined} */
  #definition;
  /** @type {string | undefined} */
  #revision;
  #apiId;
  #name;
  #isDefinitionOpen;
  /** @type {number | undefined} The period of the charts, if the user has chosen one. */
  #minutes;

  /** @param {URLSearchParams} parameters */
  constructor(parameters) {
    this.#apiId = parameters.get('id') ?? '';
    this.#name = parameters.get('stage');
    this.#isDefinitionOpen = parameters.has('definition');
    this.#minutes = PERIODS_MIN.find((minutes) => minutes === Number(parameters.get('minutes')));
  }

  get #stage() {
    return this.#overview?.stages.find(({ apiId, name }) => apiId === this.#apiId && name === this.#name);
  }

  /** @param {import('./overview.js').Overview} overview */
  async update(overview) {
    this.#overview = overview;
    this.#name ??= (overview.stages.find(hasOutage) ?? overview.stages[0])?.name;
    const revision = overview.stages[0]?.deployedApi?.revision;
    // Someone else has changed the API since that result.
    if (this.#revision && revision !== this.#revision) this.result.hidden = true;
    this.#revision = revision;
    await this.#loadDefinition().finally(() => this.#draw());
  }

  async loadTraffic() {
    this.#traffic = await call('AdminService/GetTraffic', { apiId: this.#apiId }).catch((error) => {
      if (!['PermissionDenied', 'NotFound', 'InvalidArgument'].includes(error.code)) throw error;
      return undefined;
    });
    this.#draw();
  }

  async #loadDefinition() {
    const stage = this.#stage;
    const deployment = stage?.isFromFile ? 0 : stage?.deployed?.deployment;
    const version = `${deployment} ${stage?.isFromFile ? stage.servedApi?.digest : stage?.deployed?.digest}`;
    if (deployment === undefined || version === this.#definition?.version) return;
    this.#definition = undefined;
    const { file, document, maskedDocument } = await call('DeploymentService/GetDeployment', {
      apiId: this.#apiId,
      deployment,
    });
    this.#definition = { version, file, document: parse(document || maskedDocument) };
  }

  #draw() {
    if (!this.#overview) return;
    const { stages, hasDeployments } = this.#overview;
    const stage = this.#stage;
    const absent = stages.length
      ? `This API has no stage ${this.#name}.`
      : 'This API does not exist, or your token may neither inspect nor deploy it.';
    this.#drawTop(this.#revision, [
      clusterNotice(this.#overview),
      tabs(stages, stage),
      stage ? notices(stage) : hasDeployments && table([], [], absent),
    ]);
    this.body.hidden = !stage;
    if (!stage) return;
    this.body.ariaLabel = `Stage ${stage.name}`;
    this.#drawBody(this.#revision, this.#partsOf(stage));
  }

  /** @param {Stage} stage */
  #partsOf(stage) {
    const { served, servedApi, deployed, deployedApi, failures } = stage;
    const settings = this.#definition?.document.apis[this.#apiId];
    const expression =
      (settings ? settings.route_selection_expression : servedApi?.routeSelectionExpression) ?? '$request.body.action';
    const routes = served?.routes ?? routesIn(settings ?? {});
    const example = routes.find(({ key }) => !key.startsWith('$'))?.key ?? '$default';
    return [
      h(
        'div',
        { class: 'panel summary' },
        facts({ ...urlsOf(stage), Authorizer: authorizersOf(stage, settings), Clients: served?.clients.join(', ') }),
        h('div', { class: 'row' }, actions(stage, clientAddress(stage, expression, example))),
      ),
      this.#trafficPart(stage),
      [
        caption('Routes', [
          'Selected by ',
          h('code', {}, expression),
          !!served && '. Requests of the last five minutes',
        ]),
        routeTable(stage, routes, expression),
      ],
      !!served && [
        caption(
          'Failures',
          failures.length > FAILURES_SHOWN &&
            h('a', { id: 'all-failures', href: failuresAddress(stage) }, `Show all ${failures.length}`),
        ),
        failureList(
          { failures: failures.slice(0, FAILURES_SHOWN), missingNodeIds: this.#overview?.nodesWithoutFailures },
          this.#overview?.cluster,
          this.#opened,
        ),
      ],
      !!deployed && !!deployedApi && [caption('Deployments'), history(deployedApi, deployed)],
      this.#definitionPart(),
    ];
  }

  /** @param {Stage} stage */
  #trafficPart(stage) {
    if (!this.#overview?.cluster)
      return h('p', { class: 'hint' }, withCode('Health, traffic and failures need the permission `inspect`.'));
    if (!stage.served || !this.#traffic) return false;
    const { minutes, charts } = trafficCharts(stage, this.#traffic, this.#overview.cluster, this.#minutes) ?? {};
    if (!charts)
      return [
        caption('Traffic'),
        table([], [], 'No traffic in the last hour. Charts appear within 30 seconds of the first connection.'),
      ];
    const periods = PERIODS_MIN.map((own) =>
      button(`${own} min`, () => this.#choosePeriod(own), {
        id: `period ${own}`,
        'aria-pressed': String(own === minutes),
      }),
    );
    return [
      h(
        'div',
        { class: 'row between' },
        h('h2', {}, 'Traffic'),
        h('div', { class: 'periods', role: 'group', 'aria-label': 'Period' }, periods),
      ),
      charts,
      h(
        'p',
        { class: 'hint' },
        'The legends show the last minute.',
        !stage.isFromFile && ' Grey dashed lines mark deployments.',
      ),
    ];
  }

  /** @param {number} minutes */
  #choosePeriod(minutes) {
    this.#minutes = minutes;
    window.history.replaceState(null, '', addressOf('api', { id: this.#apiId, stage: this.#name, minutes }));
    this.#draw();
  }

  #definitionPart() {
    if (!this.#definition) return false;
    const { file, document } = this.#definition;
    const ontoggle = (/** @type {{ target: HTMLDetailsElement }} */ { target }) => {
      this.#isDefinitionOpen = target.open;
    };
    return [
      !!file &&
        h(
          'p',
          { class: 'faint' },
          'This API is read-only here. To change it, edit the file ',
          h('code', {}, file),
          ' at each node.',
        ),
      h(
        'details',
        { class: 'panel', open: this.#isDefinitionOpen, ontoggle },
        h(
          'summary',
          { id: 'definition' },
          h('b', {}, 'Definition'),
          !!file && h('span', { class: 'hint' }, ' Values that may be secrets are masked'),
        ),
        h('pre', { class: 'source' }, format(document)),
      ),
    ];
  }
}

/** @type {(view: HTMLElement, parameters: URLSearchParams) => Promise<void>} */
export const showStage = async (view, parameters) => {
  const apiId = parameters.get('id');
  if (!apiId) return location.replace('#apis');
  const page = new StagePage(parameters);
  view.replaceChildren(heading(apiId), page.result, page.top, page.body);
  page.result.focus();
  repeat(() => page.loadTraffic(), shown, COUNTS_REFRESH_MS);
  return watchApis(apiId, (overview) => page.update(overview));
};

/** @type {(view: HTMLElement, parameters: URLSearchParams) => Promise<void>} */
export const showDefinition = (view, parameters) =>
  showStage(view, new URLSearchParams([...parameters, ['definition', '']]));
