// @ts-check
// The panel of an *audience*: a group, a user or a whole stage. It has the members, the history or
// the latest values, and a form that publishes.

import { actionForm, oneAtATime } from './actions.js';
import { act, onSubmit, repeat } from './api.js';
import { call, codeOf } from './calls.js';
import { addressOf, button, cells, clock, count, field, h, partsOf, plural, redraw, table } from './dom.js';
import { lacking, may, stageName } from './endpoints.js';
import { indented } from './messages.js';

/** @import { Question, Values } from './actions.js' */
/** @import { StageId } from './endpoints.js' */
/** @import { HistoryMessage, Member, Reached } from './proto.js' */

/** @typedef {StageId & { group?: string, userId?: string }} Audience */

const HISTORY_SHOWN = 20;
const PAGE_SIZE = 100;
const REFRESH_MS = 4000;

/** @param {Audience} audience */
const isEveryone = ({ group, userId }) => !group && !userId;

/** @param {Audience} audience */
function nameOf(audience) {
  if (isEveryone(audience)) return `everyone in ${stageName(audience)}`;
  return `${audience.group ? `group ${audience.group}` : `user ${audience.userId}`} in ${stageName(audience)}`;
}

/**
 * For `catch`: a node rejects a read if the audience does not keep that kind of data.
 * @param {unknown} error
 */
function ifNotKept(error) {
  if (codeOf(error) !== 'FailedPrecondition') throw error;
  return undefined;
}

/**
 * Undefined without the permission `list`.
 * @param {Audience} audience
 */
async function sizeOf(audience) {
  if (!may(['list'], audience)) return undefined;
  const { connections, unknownNodes } = await call('GroupService/CountConnections', { audience });
  return `${unknownNodes ? 'at least ' : ''}${plural(connections, 'connection')}`;
}

/** @param {Reached} [reached] */
function describeOutcome(reached) {
  if (!reached || reached.repeated) return 'Published once: an earlier attempt had already arrived.';
  const rejected = reached.rejected ? `, rejected for ${count(reached.rejected)}` : '';
  return `Accepted for ${plural(reached.accepted, 'connection')}${rejected}.${reached.unreachedCells ? ' The message has reached this cell only.' : ''}`;
}

/** @param {HistoryMessage[]} messages */
function historyList(messages) {
  const items = messages.map(({ position, fromUserId, text, json }) =>
    h(
      'li',
      {},
      h('span', { class: 'what' }, [position, fromUserId && `from ${fromUserId}`].filter(Boolean).join(' · ')),
      h('pre', {}, indented(text ?? json ?? 'binary')),
    ),
  );
  return (
    messages.length > 0 && [
      h('h2', {}, 'Latest messages of the history'),
      h('ol', { id: 'history', class: 'log', tabindex: 0 }, items.reverse()),
    ]
  );
}

/**
 * The members, a page at a time, with a search.
 * @param {Audience} audience
 */
function memberList(audience) {
  if (!may(['list'], audience)) return lacking('Listing members', ['list'], audience);
  const list = h('div');
  /** @type {{ filter: string, members: Member[], pageToken: string }} */
  let listing = { filter: '', members: [], pageToken: '' };
  const load = async () => {
    const current = listing;
    const { filter, pageToken } = current;
    const page = await call('GroupService/ListMembers', {
      audience: { ...audience, filter },
      pageSize: PAGE_SIZE,
      pageToken,
    });
    // The answer to an earlier search may arrive late.
    if (current !== listing) return;
    listing = { filter, members: [...current.members, ...page.members], pageToken: page.nextPageToken };
    const rows = listing.members.map(({ connectionId: id, userId }) =>
      cells(userId ?? '–', h('a', { class: 'code', href: addressOf('connections', { id }) }, id)),
    );
    redraw(
      list,
      page.unknownNodes > 0 &&
        h('p', { class: 'bad' }, `The members at ${plural(page.unknownNodes, 'node')} are missing: no response.`),
      table(['User', 'Connection'], rows, filter ? 'No member matches.' : 'There are no connections.'),
      h('p', { class: 'hint' }, 'Listed at ', clock(Date.now()), '.'),
      !!page.nextPageToken && h('p', {}, button('Show more', oneAtATime(load), { id: 'more-members' })),
    );
  };
  const search = onSubmit((/** @type {Values} */ { member }) => {
    const text = `'${member.trim().replaceAll("'", "''")}'`;
    listing = {
      filter: member.trim() && `startswith(userId, ${text}) or connectionId eq ${text}`,
      members: [],
      pageToken: '',
    };
    return load();
  });
  act(load);
  return [
    h('h2', {}, 'Members'),
    h(
      'form',
      { class: 'row', onsubmit: search },
      field('Find a member by its user or connection ID', 'member', { class: 'wide' }),
      h('button', {}, 'Find'),
    ),
    list,
  ];
}

class AudiencePanel {
  #size = h('span', {}, 'Message');
  #outcome = h('p', { class: 'faint', role: 'status' });
  #stored = h('div');
  #drawStored = partsOf(this.#stored);
  /** The token of each page of values, up to the one that is shown. */
  #pageTokens = [''];
  #refreshes = 0;
  #audience;
  #keepsValues;

  /**
   * @param {Audience} audience
   * @param {boolean | undefined} keepsValues Undefined if the operator may not find that out.
   * @param {() => unknown} onPublished
   */
  constructor(audience, keepsValues, onPublished) {
    this.#audience = audience;
    this.#keepsValues = keepsValues;
    const name = nameOf(audience);
    const fields = [
      keepsValues !== false &&
        field(keepsValues ? 'Key' : 'Key, if it keeps values', 'key', { required: keepsValues, size: 10 }),
      field(this.#size, 'text', { class: 'wide', required: true }),
    ];
    // A node accepts a publish to a whole stage only with a filter.
    const receivers = isEveryone(audience) ? { ...audience, filter: 'true' } : audience;
    const form = actionForm(
      {
        verb: 'Publish',
        target: `to ${name}`,
        needs: ['post'],
        stage: audience,
        question: isEveryone(audience) ? (values) => this.#askBeforeBroadcast(values) : undefined,
        perform: ({ text, key }, idempotencyKey) => {
          this.#outcome.textContent = '';
          return call('GroupService/Publish', { audience: receivers, text, key, idempotencyKey });
        },
        onDone: ({ reached }) => {
          this.#outcome.textContent = describeOutcome(reached);
          return Promise.all([this.refresh(), onPublished()]);
        },
      },
      fields,
    );
    this.element = h(
      'section',
      { class: 'panel', 'aria-label': 'Members' },
      h('h2', {}, name[0].toUpperCase(), name.slice(1)),
      form,
      this.#outcome,
      this.#stored,
      memberList(audience),
    );
  }

  async refresh() {
    const own = ++this.#refreshes;
    const [size, stored] = await Promise.all([sizeOf(this.#audience), this.#readStored()]);
    // The answer to an earlier refresh may arrive late.
    if (own !== this.#refreshes) return;
    if (size) this.#size.textContent = `Message to ${size}`;
    this.#drawStored(0, [stored]);
  }

  /**
   * @param {Values} values
   * @returns {Promise<Question>}
   */
  async #askBeforeBroadcast({ text }) {
    const size = await sizeOf(this.#audience);
    const content = [
      h(
        'p',
        { class: 'notice danger' },
        `This message goes to the whole stage${size ? `: ${size}` : ''}. It cannot be undone.`,
      ),
      !size && lacking('Counting the connections', ['list'], this.#audience),
      h('pre', { class: 'source' }, text),
    ];
    return { content };
  }

  async #readStored() {
    const audience = this.#audience;
    if (isEveryone(audience)) return false;
    if (!may(['group'], audience)) return lacking('Reading the history or the values', ['group'], audience);
    if (this.#keepsValues) return this.#readValues();
    const history = await call('GroupService/ReadHistory', { audience, last: HISTORY_SHOWN }).catch(ifNotKept);
    return historyList(history?.messages ?? []);
  }

  async #readValues() {
    const tokens = this.#pageTokens;
    const request = { audience: this.#audience, pageSize: PAGE_SIZE, pageToken: tokens.at(-1) };
    const { values, nextPageToken } = await call('GroupService/ReadValues', request).catch((error) => {
      // The token may be outdated.
      this.#pageTokens = [''];
      throw error;
    });
    /** @type {(name: string, next: string[]) => HTMLElement} */
    const turn = (name, next) =>
      button(
        name,
        oneAtATime(() => {
          this.#pageTokens = next;
          return this.refresh();
        }),
        { id: `values-${name}` },
      );
    const rows = values.map(({ key, text, json }) =>
      cells(key, h('span', { class: 'code' }, (text ?? json ?? 'binary').slice(0, 300))),
    );
    return [
      h('h2', {}, 'Latest values'),
      table(['Key', 'Value'], rows, 'There is no value.'),
      h(
        'p',
        { class: 'row' },
        tokens.length > 1 && turn('Previous', tokens.slice(0, -1)),
        !!nextPageToken && turn('Next', [...tokens, nextPageToken]),
      ),
    ];
  }
}

/**
 * The panel stays current until `open` is aborted.
 * @param {Audience} audience
 * @param {AbortController} open
 * @param {() => unknown} onPublished
 * @returns {Promise<HTMLElement>}
 */
export async function audiencePanel(audience, open, onPublished) {
  let keepsValues;
  if (isEveryone(audience)) keepsValues = false;
  else if (may(['group'], audience))
    keepsValues = !!(await call('GroupService/ReadValues', { audience, pageSize: 1 }).catch(ifNotKept))?.epoch;
  const panel = new AudiencePanel(audience, keepsValues, onPublished);
  repeat(() => panel.refresh(), open, REFRESH_MS);
  return panel.element;
}
