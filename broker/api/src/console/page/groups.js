// The groups of a stage, and the panel of a group, a user or the stage.

import { oneAtATime } from './actions.js';
import { act, onSubmit } from './api.js';
import { audiencePanel } from './audience.js';
import { call, readPages, shown } from './calls.js';
import { addressOf, button, cells, clock, count, field, focusPanel, h, redraw, select, size, table } from './dom.js';
import { endpoints, lacking, may, stageAt, stageChoices, stageName } from './endpoints.js';

const describe = ({ messages, bytes, hasEnded }) => `${count(messages)} kept, ${size(bytes)}${hasEnded ? ', ended' : ''}`;

/** Fills `list`, and returns a function that does so again. Each load makes all nodes scan their groups, so it is not repeated by itself. */
function groupList(list, { api, stage, prefix, group }) {
  let pagesShown = 1;
  const load = async () => {
    if (!may(['inspect'], { apiId: api, stage })) return redraw(list, lacking('Listing groups', ['inspect'], { apiId: api, stage }));
    const pages = await readPages(pagesShown, (pageToken) => call('AdminService/ListGroups', { apiId: api, stage, prefix, pageToken }));
    const rows = pages.flatMap(({ groups }) => groups).map(({ name, connections, history }) => cells(
      h('a', { href: addressOf('groups', { api, stage, prefix, group: name }), 'aria-current': name === group && 'true' }, name),
      count(connections), history ? describe(history) : '–'));
    const missing = [...new Set(pages.flatMap(({ missingNodeIds }) => missingNodeIds))];
    redraw(list, missing.map((node) => h('p', { class: 'bad' }, `Node ${node} does not respond. Its members and histories are missing.`)),
      table(['Group', 'Connections', 'History'], rows, `No group${prefix ? ` that begins with ${prefix}` : ''} has members or a history.`),
      h('p', { class: 'hint' }, 'Listed at ', clock(Date.now()), '.'),
      pages.at(-1).nextPageToken && h('p', {}, button('Show more', oneAtATime(() => load(pagesShown++)), { id: 'more-groups' })));
  };
  act(load);
  return load;
}

export function showGroups(view, parameters) {
  const choices = stageChoices(['inspect', 'list', 'group', 'post']);
  const first = stageAt(stageChoices(['inspect'])[0]?.[0] ?? choices[0]?.[0] ?? '');
  let asked = { api: first.apiId, stage: first.stage, ...Object.fromEntries(parameters) };
  const chosen = `${asked.api}/${asked.stage}`;
  if (asked.api && !choices.some(([value]) => value === chosen)) choices.unshift([chosen, stageName(stageAt(chosen))]);
  const result = h('div');
  let opened = new AbortController();
  shown.signal.addEventListener('abort', () => opened.abort());

  const show = async () => {
    opened.abort();
    opened = new AbortController();
    const { api, stage, prefix, group, user } = asked;
    if (!api && endpoints.stages.length) return result.replaceChildren(lacking('This page', ['inspect', 'list']));
    if (!endpoints.stages.some((own) => own.api === api && own.stage === stage)) return result.replaceChildren(table([], [], 'There is no such stage.'));
    // The old panel goes at once, so that nothing is published to an audience that the form no longer names.
    const [list, panel] = [h('div'), h('div')];
    const everyone = (group || user || prefix) && h('p', {}, h('a', { href: addressOf('groups', { api, stage }) }, 'Show everyone in this stage'));
    result.replaceChildren(h('div', { class: 'split open even' }, h('div', {}, list, everyone ?? ''), panel));
    const reload = groupList(list, asked);
    if (prefix && !group && !user) return panel.append(table([], [], 'Choose a group.'));
    const audience = { apiId: api, stage, ...(group ? { group } : user && { userId: user }) };
    panel.append(await audiencePanel(audience, opened, reload));
    if ((group || user) && document.activeElement === document.body) focusPanel(panel);
  };
  const search = onSubmit((values) => {
    const { apiId: api, stage } = stageAt(values.stage);
    const user = values.user.trim();
    const keepsGroup = api === asked.api && stage === asked.stage && !user && asked.group?.startsWith(values.prefix);
    asked = { api, stage, prefix: values.prefix, user, group: keepsGroup ? asked.group : undefined };
    history.pushState(null, '', addressOf('groups', asked));
    return show();
  });
  const form = h('form', { class: 'row', onsubmit: search },
    select('API and stage', 'stage', choices, { chosen, onchange: () => form.requestSubmit() }),
    field('Groups that begin with', 'prefix', { value: asked.prefix }), field('User', 'user', { value: asked.user }), h('button', { class: 'main' }, 'Show'));
  view.replaceChildren(h('h1', {}, 'Groups and users'), form, result);
  act(show);
}
