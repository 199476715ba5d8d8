// The list of connections.

import { oneAtATime } from './actions.js';
import { onSubmit } from './api.js';
import { call, shown } from './calls.js';
import { clientOf, connectionPanel } from './connection.js';
import { addressOf, button, cells, clock, duration, field, focusPanel, h, replaceKeepingFocus, select, table, withCode } from './dom.js';
import { lacking, leftOut, may, stagesWith } from './endpoints.js';

/** Nodes list connections in no useful order, so the page sorts this many at a time. */
const PAGE_SIZE = 250;
/** Each row costs a call, because only its owner knows the user of a connection. */
const ROWS_ADDED = 50;
const DETAILS_WAIT_MS = 1000;
const COLUMNS = ['Connection', 'User', 'API / stage', 'Address', 'Client', 'Node', 'Open for'];
const AGES_S = [['', 'at any time'], ['60', 'in the last minute'], ['600', 'in the last 10 min'], ['3600', 'in the last hour']];

const getConnection = async ({ connectionId }) => (await call('ConnectionService/GetConnection', { connectionId })).connection;

const canGetDetails = (listed) => !listed.hasEnded && !listed.lastActiveAtMs && may(['get'], listed);

/** Adds the details to a listed connection, if it can get them. The connection may have ended since it was listed. */
async function withDetails(listed) {
  if (!canGetDetails(listed)) return listed;
  return getConnection(listed).catch(({ code }) => ({ hasEnded: code === 'NotFound', isUnanswered: code !== 'NotFound', ...listed }));
}

/** A node gets further calls only once it has answered the first. A browser has only six sockets for the console, and a node that hangs would block all. */
function allWithDetails(connections) {
  const firstOfNode = new Map();
  return Promise.all(connections.map(async (own) => {
    if (!canGetDetails(own)) return own;
    const first = firstOfNode.get(own.nodeId);
    if (first) return (await first).isUnanswered ? { ...own, isUnanswered: true } : withDetails(own);
    firstOfNode.set(own.nodeId, withDetails(own));
    return firstOfNode.get(own.nodeId);
  }));
}

const openAndNewestFirst = (one, other) => Number(!!one.hasEnded) - Number(!!other.hasEnded) || (other.connectedAtMs ?? 0) - (one.connectedAtMs ?? 0);

function pageOf({ api, stage, ip, node, connectedAfterMs }, pageToken) {
  const request = { apiId: api, stage, sourceIp: ip, nodeId: node ? Number(node) : undefined, connectedAfterMs, pageToken, pageSize: PAGE_SIZE, markEnded: true };
  return call('ConnectionService/ListConnections', request);
}

/** The first connections of a user in each stage that the operator may list. */
async function pageOfUser({ user, api, stage, ip, node, connectedAfterMs = 0 }) {
  const fits = (wanted, value) => !wanted || wanted === String(value);
  const stages = stagesWith(['list']).filter((own) => fits(api, own.apiId) && fits(stage, own.stage));
  const lists = await Promise.all(stages.map((own) => call('GroupService/ListMembers', { audience: { ...own, userId: user } })));
  const connections = await Promise.all(lists.flatMap(({ members }, place) => members.map((member) => withDetails({ ...member, ...stages[place] }))));
  // Without its details, a connection may match.
  const matches = (own) => !own.connectedAtMs || (fits(ip, own.sourceIp) && fits(node, own.nodeId) && own.connectedAtMs >= connectedAfterMs);
  return { connections: connections.filter(matches), isCut: lists.some(({ nextPageToken }) => nextPageToken), isPartial: lists.some(({ unknownNodes }) => unknownNodes) };
}

export function showConnections(view, parameters) {
  const [list, panel, more] = [h('div', { class: 'compact' }), h('div'), button('Show more', undefined, { hidden: true })];
  const split = h('div', { class: 'split' }, h('div', {}, list, h('p', {}, more)), panel);
  let filter = {};
  /** The current search: its request, the connections that have a row, and those that wait for one. */
  let listing;
  let opened = new AbortController();
  shown.signal.addEventListener('abort', () => opened.abort());
  const mark = () => {
    for (const link of list.querySelectorAll('a')) link.ariaCurrent = link.textContent === filter.id ? 'true' : null;
  };
  const open = (id) => {
    opened.abort();
    opened = new AbortController();
    filter.id = id;
    form.elements.id.value = id;
    history.replaceState(null, '', addressOf('connections', filter));
    mark();
    split.classList.toggle('open', Boolean(id));
    panel.replaceChildren(id ? connectionPanel(id, opened, { hide, onEnded: () => markEnded(id) }) : '');
    focusPanel(panel);
  };
  const hide = () => {
    const link = list.querySelector('a[aria-current]');
    open('');
    (link ?? form.elements.id).focus();
  };
  const markEnded = (id) => {
    const connection = listing.shown.find(({ connectionId }) => connectionId === id);
    if (!connection || connection.hasEnded) return;
    connection.hasEnded = true;
    draw(listing);
  };
  const row = ({ connectionId, userId, apiId, stage, sourceIp, userAgent, nodeId, connectedAtMs, behindMs, hasEnded, isUnanswered }) => {
    const show = (event) => {
      event.preventDefault();
      open(connectionId);
      panel.scrollIntoView({ block: 'nearest' });
    };
    const ended = h('span', { class: 'badge ended', title: 'It is listed until the backend has handled its $disconnect' }, 'ended');
    return cells(h('a', { href: addressOf('connections', { id: connectionId }), class: 'code', onclick: show }, connectionId),
      [userId ?? (isUnanswered ? 'unknown' : '–'), hasEnded === true && [' ', ended], behindMs > 0 && [' ', h('b', { class: 'bad' }, `behind for ${duration(behindMs)}`)]],
      `${apiId} / ${stage}`, sourceIp ?? '–', h('span', { title: userAgent }, clientOf(userAgent ?? '')), nodeId ?? '–',
      connectedAtMs && !hasEnded ? duration(Date.now() - connectedAtMs) : '–');
  };
  const draw = ({ shown: connections, waiting, pageToken, isCut, isPartial, atMs }) => {
    const notes = [
      connections.some(({ hasEnded }) => hasEnded) && 'A connection that has ended is listed until your backend has handled its $disconnect.',
      pageToken && 'There are more connections, and some may be newer. To find the newest, choose a time under Connected.',
      connections.some(({ isUnanswered }) => isUnanswered) && 'A user is unknown if the node of its connection has not responded.',
      isCut && 'This user has more connections.',
      connections.some((own) => !may(['get'], own)) && 'Some details are missing, and no search applies to them. They need the permission `get`.',
    ];
    replaceKeepingFocus(list, [h('div', {}, isPartial && h('p', { class: 'bad' }, 'A node does not respond. Its connections are missing.'),
      table(COLUMNS, connections.map(row), 'No connection matches.'), leftOut(['list']),
      h('p', { class: 'hint' }, 'Listed at ', clock(atMs), '. ', withCode(notes.filter(Boolean).join(' '))))]);
    more.hidden = !pageToken && !waiting.length;
    mark();
  };
  const load = async () => {
    const current = listing;
    const { request } = current;
    if (!may(['list'])) return list.replaceChildren(lacking('This list', ['list']), may(['inspect']) ? h('a', { href: '#top' }, 'Show the busiest connections') : '');
    if (!current.waiting.length) {
      const { connections, nextPageToken, isCut, isPartial } = await (request.user ? pageOfUser(request) : pageOf(request, current.pageToken));
      Object.assign(current, { waiting: connections.sort(openAndNewestFirst), pageToken: nextPageToken, isCut, isPartial });
    }
    const listed = current.waiting.splice(0, ROWS_ADDED);
    const unanswered = listed.map((own) => ({ ...own, isUnanswered: canGetDetails(own) }));
    const timer = setTimeout(() => current === listing && draw({ ...current, shown: [...current.shown, ...unanswered] }), DETAILS_WAIT_MS);
    const added = await allWithDetails(listed);
    clearTimeout(timer);
    current.shown.push(...added.sort(openAndNewestFirst));
    // An answer for a previous search may arrive late.
    if (current === listing) draw(current);
  };
  more.onclick = oneAtATime(async () => {
    const firstAdded = listing.shown.length;
    await load();
    if ([more, document.body].includes(document.activeElement)) list.querySelectorAll('tbody a')[firstAdded]?.focus({ preventScroll: true });
  });
  const search = onSubmit((values) => {
    const before = filter;
    filter = Object.fromEntries(Object.entries(values).map(([name, value]) => [name, value.trim()]));
    // The connection that was open may not belong to the new search, and its panel has actions.
    const isOtherSearch = filter.id === before.id && Object.keys(filter).some((name) => filter[name] !== before[name]);
    open(isOtherSearch ? '' : filter.id);
    list.replaceChildren();
    more.hidden = true;
    const connectedAfterMs = filter.age ? Date.now() - 1000 * filter.age : undefined;
    listing = { request: { ...filter, connectedAfterMs }, shown: [], waiting: [], pageToken: '', atMs: Date.now() };
    return load();
  });
  const input = (label, name, properties) => field(label, name, { value: parameters.get(name) ?? '', ...properties });
  const form = h('form', { class: 'row', onsubmit: search },
    input('Connection ID', 'id', { size: 24, class: 'wide' }), input('User', 'user', { size: 12 }), input('API', 'api', { size: 8 }),
    input('Stage', 'stage', { size: 8 }), input('Address', 'ip', { size: 12 }),
    input('Node', 'node', { size: 4, inputmode: 'numeric', pattern: '[0-9]*' }),
    select('Connected', 'age', AGES_S, { chosen: parameters.get('age') }), h('button', { class: 'main' }, 'Search'));
  view.replaceChildren(h('h1', {}, 'Connections'), form, split);
  form.requestSubmit();
}
