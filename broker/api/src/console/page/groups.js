// The groups of a stage. The members and the history of a group, a user or a stage, and messages to all of them.

import { act, call, endpoints, onSubmit } from './api.js';
import { addressOf, button, cells, count, field, h, plural, select, size, table } from './dom.js';
import { indented } from './messages.js';

const HISTORY_SHOWN = 20;

const describe = ({ messages, bytes, hasEnded }) => `${plural(messages, 'message')}, ${size(bytes)}${hasEnded ? ', ended' : ''}`;

/** Empty if no history is kept, or the operator may not read it. */
async function historyOf(audience) {
  const { messages = [] } = await call('GroupService/ReadHistory', { audience, last: HISTORY_SHOWN }).catch((error) => {
    if (!['FailedPrecondition', 'PermissionDenied'].includes(error.code)) throw error;
    return {};
  });
  const item = ({ position, fromUserId, text, json }) => h('li', {},
    h('span', { class: 'what' }, [position, fromUserId && `from ${fromUserId}`].filter(Boolean).join(' · ')),
    h('pre', {}, indented(text ?? json ?? 'binary')));
  return messages.length ? [h('h2', {}, 'Latest messages of the history'), h('ol', { class: 'log', tabindex: 0 }, messages.map(item))] : [];
}

async function audiencePanel(audience) {
  const { group, userId } = audience;
  const [{ members }, { connections }, history] = await Promise.all([
    call('GroupService/ListMembers', { audience, pageSize: 100 }), call('GroupService/CountConnections', { audience }),
    group || userId ? historyOf(audience) : [],
  ]);
  const outcome = h('p', { class: 'faint', role: 'status' });
  const publish = onSubmit(async ({ text }, form) => {
    const { reached } = await call('GroupService/Publish', { audience, text });
    form.reset();
    outcome.textContent = `Accepted for ${plural(reached.accepted, 'connection')}${reached.rejected ? `, rejected for ${count(reached.rejected)}` : ''}.`;
  });
  const rows = members.map(({ connectionId: id, userId: user }) => cells(user ?? '–', h('a', { class: 'code', href: addressOf('connections', { id }) }, id)));
  return h('section', { class: 'panel', 'aria-label': 'Members' },
    h('h2', {}, group ? `Group ${group}` : userId ? `User ${userId}` : 'Everyone'),
    h('form', { class: 'row', onsubmit: publish }, field(`Message to ${plural(connections, 'connection')}`, 'text', { class: 'wide', required: true }),
      h('button', { class: 'main' }, 'Publish')), outcome,
    history, table(['User', 'Connection'], rows, 'No connection belongs to this.'),
    members.length < connections && h('p', { class: 'faint' }, `The first ${count(members.length)} of ${count(connections)}.`));
}

export function showGroups(view, parameters) {
  const { prefix = '', group, user, ...named } = Object.fromEntries(parameters);
  const chosen = named.api ? endpoints.stages.findIndex((own) => own.api === named.api && own.stage === named.stage) : 0;
  const search = onSubmit((values) => {
    const { api, stage } = endpoints.stages[values.stage];
    history.pushState(null, '', addressOf('groups', { api, stage, prefix: values.prefix, user: values.user.trim() }));
    dispatchEvent(new Event('hashchange'));
  });
  const [list, panel, more] = [h('div'), h('div'), button('Show more', undefined, { hidden: true })];
  view.replaceChildren(h('h1', {}, 'Groups and users'),
    h('form', { class: 'row', onsubmit: search },
      select('API and stage', 'stage', endpoints.stages.map(({ api, stage }, place) => [place, `${api} / ${stage}`]), { chosen }),
      field('Groups that begin with', 'prefix', { value: prefix }), field('User', 'user', { value: user }), h('button', { class: 'main' }, 'Show')),
    h('div', { class: 'split open even' }, h('div', {}, list, h('p', {}, more)), panel));
  if (!endpoints.stages[chosen]) return list.replaceChildren(table([], [], 'There is no such stage.'));
  const { api, stage } = endpoints.stages[chosen];
  const rows = [];
  const load = async (pageToken = '') => {
    const { groups, nextPageToken, missingNodeIds } = await call('AdminService/ListGroups', { apiId: api, stage, prefix, pageToken });
    rows.push(...groups.map(({ name, connections, history }) => cells(
      h('a', { href: addressOf('groups', { api, stage, prefix, group: name }), 'aria-current': name === group && 'true' }, name),
      count(connections), history ? describe(history) : '–')));
    list.replaceChildren(...missingNodeIds.map((node) => h('p', { class: 'bad' }, `Node ${node} does not answer. Its members and histories are missing.`)),
      table(['Group', 'Connections', 'History'], rows, 'No group has members or a history.'));
    more.hidden = !nextPageToken;
    more.onclick = () => act(() => load(nextPageToken));
  };
  act(load);
  act(async () => panel.replaceChildren(await audiencePanel({ apiId: api, stage, ...(group ? { group } : user && { userId: user }) })));
}
