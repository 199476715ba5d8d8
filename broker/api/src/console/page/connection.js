// @ts-check
// One connection, and its messages.

import { actionButton, actionForm } from './actions.js';
import { repeat } from './api.js';
import { call, codeOf, stream } from './calls.js';
import { addressOf, ago, button, duration, facts, field, h, log, plural, redraw, withCode } from './dom.js';
import { lacking, leftOut, may, stageName } from './endpoints.js';
import { indented, readable, textOf } from './messages.js';
import { describeError } from './problems.js';
import { causeName } from './traffic.js';

/** @import { Connection, TailResponse } from './proto.js' */

/** @type {Record<string, string>} */
const EVENTS = {
  BEGAN: 'watching',
  RECEIVED: 'received',
  HANDLED: 'handled',
  SENT: 'sent',
  REFUSED: 'rejected',
  PING_RECEIVED: 'Ping received',
  PONG_RECEIVED: 'Pong received',
  PING_SENT: 'Ping sent',
  CLOSE_RECEIVED: 'Close received',
  CLOSE_SENT: 'Close sent',
  ENDED: 'ended',
  SUSPENDED: 'socket lost',
  RECOVERED: 'resumed',
};

/** In the order of recognition: browsers also name those that they resemble. */
const BROWSERS = { Edg: 'Edge', OPR: 'Opera', Firefox: 'Firefox', Chrome: 'Chrome', Version: 'Safari' };

/**
 * A short name for a client.
 * @param {string} userAgent
 */
export function clientOf(userAgent) {
  for (const [name, browser] of Object.entries(BROWSERS)) {
    const version = userAgent.match(`${name}/(\\d+)`)?.[1];
    if (version) return `${browser} ${version}`;
  }
  return userAgent.split(' ')[0] || '–';
}

/**
 * @param {TailResponse} event
 * @param {boolean} hasPayloads
 */
function describeEvent(event, hasPayloads) {
  const isUnreadable = event.isBinary || (!hasPayloads && event.bytes > 0);
  const { about, text } = isUnreadable
    ? { about: plural(event.bytes, event.isBinary ? 'binary byte' : 'byte') }
    : readable(textOf(event.payload));
  const parts = [
    event.route && `route ${event.route}`,
    about,
    event.status && `status ${event.status}`,
    event.latencyUs && `${(event.latencyUs / 1000).toFixed(1)} ms`,
    event.error,
    event.closeCode && `code ${event.closeCode}`,
    event.closeReason,
    causeName(event.cause),
  ];
  return { about: parts.filter(Boolean).join(' · '), text };
}

/**
 * A long list scrolls, so that the messages stay in view.
 * @param {unknown} content
 */
const few = (content) => h('div', { class: 'few' }, content);

/** @param {Connection} connection */
function details({
  apiId,
  stage,
  sourceIp,
  userAgent,
  nodeId,
  connectedAtMs,
  lastActiveAtMs,
  userId,
  groups,
  session,
  behindMs,
  roles,
  claimsJson,
}) {
  const standby = session?.standbyNodeId;
  const claims =
    claimsJson &&
    h(
      'dl',
      { class: 'claims' },
      h('dt', {}, 'Claims'),
      h('dd', {}, h('pre', { class: 'few', tabindex: 0 }, indented(claimsJson))),
    );
  return [
    facts({
      API: `${apiId} / ${stage}`,
      User: userId,
      Groups: groups.length
        ? few(
            groups.map((/** @type {string} */ group) => [
              h('a', { href: addressOf('groups', { api: apiId, stage, group }) }, group),
              ' ',
            ]),
          )
        : undefined,
      Roles: roles.length ? few(roles.join(', ')) : undefined,
      Node: standby === undefined ? nodeId : `${nodeId}, with a standby copy at node ${standby}`,
      Client: h('span', { title: userAgent }, userAgent ? `${clientOf(userAgent)} at ${sourceIp}` : sourceIp),
      Connected: ago(connectedAtMs),
      'Last active': ago(lastActiveAtMs),
      Histories:
        behindMs &&
        h('b', { class: 'bad' }, `behind for ${duration(behindMs)}: the client reads too slowly, or is disconnected`),
      Session: session && [
        session.awayMs === undefined
          ? 'connected'
          : h('b', { class: 'bad' }, `disconnected for ${duration(session.awayMs)}`),
        `, ${plural(session.unacknowledgedMessages, 'unacknowledged message')}`,
      ],
    }),
    claims,
  ];
}

class ConnectionPanel {
  #details = h('div');
  #log = log();
  #logHint = h('div');
  #messages = h('div', { hidden: true }, h('h2', {}, 'Live messages'), this.#logHint, this.#log.list);
  #disconnect = h('span');
  #post = h('div');
  #posted = h('p', { class: 'faint', role: 'status' });
  /** @type {'unknown' | 'open' | 'ended'} */
  #state = 'unknown';
  /** @type {Connection | undefined} */
  #connection;
  /** @type {'off' | 'on' | 'impossible'} */
  #watch = 'off';
  #id;
  #open;
  #onEnded;

  /**
   * @param {string} id
   * @param {AbortController} open
   * @param {{ hide: () => void, onEnded: () => void }} handlers
   */
  constructor(id, open, { hide, onEnded }) {
    this.#id = id;
    this.#open = open;
    this.#onEnded = onEnded;
    const failures = may(['inspect']) && h('a', { href: addressOf('failures', { text: id }) }, 'Failures');
    this.element = h(
      'section',
      { class: 'panel', 'aria-label': 'Connection' },
      h(
        'div',
        { class: 'row between' },
        h('h2', { class: 'code', tabindex: -1 }, id),
        h('div', { class: 'row' }, failures, this.#disconnect, button('✕', hide, { 'aria-label': 'Hide' })),
      ),
      this.#details,
      this.#messages,
      this.#post,
      this.#posted,
    );
  }

  async refresh() {
    if (this.#state === 'ended') return;
    try {
      const { connection } = await call('ConnectionService/GetConnection', { connectionId: this.#id });
      if (connection) this.#onDetails(connection);
    } catch (error) {
      const code = codeOf(error);
      if (code === 'InvalidArgument')
        return this.#say('This is not a connection ID. An ID has 22 letters, digits, `-` or `_`.');
      if (code !== 'NotFound' && code !== 'PermissionDenied') throw error;
      this.#onNoDetails(code === 'PermissionDenied');
    }
    // A watch also ends when the connection moves to another node.
    if (this.#watch === 'off') this.#startWatch(may(['operate'], this.#connection));
  }

  /** @param {Connection} connection */
  #onDetails(connection) {
    if (this.#state === 'ended') return;
    this.#connection = connection;
    const scrolled = [...this.#details.querySelectorAll('.few')].map((list) => list.scrollTop);
    redraw(this.#details, details(connection));
    [...this.#details.querySelectorAll('.few')].forEach((list, place) => list.scrollTo(0, scrolled[place] ?? 0));
    this.#onOpen();
  }

  /**
   * A node responds alike to a connection that has ended, that never existed, and that belongs to a
   * stage for which the operator lacks the permission.
   * @param {boolean} isDenied Whether the operator lacks the permission for all stages.
   */
  #onNoDetails(isDenied) {
    if (this.#state === 'ended') return;
    if (this.#connection && !isDenied) return this.#end();
    if (isDenied) this.#onOpen();
    if (this.#state === 'open') redraw(this.#details, lacking('Showing the details of this connection', ['get']));
    else
      redraw(this.#details, h('p', { class: 'bad' }, 'No open connection with this ID was found.'), leftOut(['get']));
  }

  /** @param {string} text */
  #say(text) {
    redraw(this.#details, h('p', { class: 'bad' }, withCode(text)));
  }

  /** Offers the actions. */
  #onOpen() {
    if (this.#state !== 'unknown') return;
    this.#state = 'open';
    const connectionId = this.#id;
    const stage = this.#connection;
    const name = [
      `connection ${connectionId}`,
      stage?.userId && `of ${stage.userId}`,
      stage && `in ${stageName(stage)}`,
    ];
    const target = name.filter(Boolean).join(' ');
    const disconnect = actionButton(
      {
        verb: 'Disconnect',
        target,
        needs: ['delete'],
        stage,
        question: () => ({
          content: [h('p', {}, 'The client may reconnect. To keep it out, block it on the page Bans.')],
        }),
        // The connection may have ended by itself, or through an attempt whose response was lost.
        perform: () =>
          call('ConnectionService/DeleteConnection', { connectionId }).catch((error) => {
            if (codeOf(error) !== 'NotFound' || !stage) throw error;
          }),
        onDone: () => this.#end(),
      },
      { class: 'danger' },
    );
    const post = actionForm(
      {
        verb: 'Post',
        target: `to ${target}`,
        needs: ['post'],
        stage,
        perform: ({ text }, idempotencyKey) => {
          this.#posted.textContent = '';
          return call('ConnectionService/PostToConnection', { connectionId, text, idempotencyKey });
        },
        onDone: () => this.#posted.replaceChildren('The message was accepted.'),
      },
      [field('Message to the client', 'text', { class: 'wide', required: true })],
    );
    redraw(this.#disconnect, disconnect);
    redraw(this.#post, post, !disconnect && lacking('Closing this connection', ['delete'], stage));
    this.#messages.hidden = false;
  }

  #end() {
    this.#state = 'ended';
    this.#say('This connection has ended.');
    for (const part of [this.#disconnect, this.#post, this.#posted]) part.replaceChildren();
    if (document.activeElement === document.body) this.element.querySelector('h2')?.focus({ preventScroll: true });
    this.#onEnded();
  }

  /**
   * @param {boolean} payloads
   * @returns {Promise<void>}
   */
  async #startWatch(payloads) {
    if (this.#state === 'ended' || this.#open.signal.aborted) return;
    if (!may(['inspect'], this.#connection)) {
      this.#watch = 'impossible';
      redraw(this.#logHint, lacking('Watching messages', ['inspect'], this.#connection));
      this.#log.list.hidden = true;
      return;
    }
    this.#watch = 'on';
    redraw(this.#logHint, !payloads && lacking('Showing payloads', ['operate'], this.#connection));
    try {
      await stream(
        'AdminService/Tail',
        { connectionId: this.#id, payloads },
        (event) => this.#onEvent(event, payloads),
        this.#open.signal,
      );
      this.#watch = 'off';
    } catch (error) {
      const code = codeOf(error);
      // Without the details, the stage is unknown. The operator may be allowed to inspect it, but not to operate it.
      const mayBeDenied = code === 'PermissionDenied' || (code === 'NotFound' && !this.#connection);
      if (payloads && mayBeDenied) return this.#startWatch(false);
      if (!this.#open.signal.aborted) this.#log.add(Date.now(), 'stopped', { text: describeError(error) }, 'failed');
      // `FailedPrecondition` means that the connection belongs to another cell.
      this.#watch = mayBeDenied || code === 'FailedPrecondition' ? 'impossible' : 'off';
    }
  }

  /**
   * @param {TailResponse} event
   * @param {boolean} hasPayloads
   */
  #onEvent(event, hasPayloads) {
    const name = event.event.replace('TAIL_EVENT_', '');
    const isFailed = event.error || event.status >= 400;
    if (event.lost) this.#log.add(event.atMs, `${plural(event.lost, 'event')} left out`, {}, 'failed');
    this.#log.add(
      event.atMs,
      EVENTS[name] ?? name,
      describeEvent(event, hasPayloads),
      isFailed ? 'failed' : name === 'SENT' ? 'sent' : '',
    );
    if (name === 'BEGAN' && !this.#connection) this.#onNoDetails(true);
    // With details, the next refresh finds out whether the connection has only moved to another node.
    if (name === 'ENDED' && !this.#connection && event.cause !== 'moved') this.#end();
  }
}

/**
 * Shows a connection until `open` is aborted.
 * @param {string} id
 * @param {AbortController} open
 * @param {{ hide: () => void, onEnded: () => void }} handlers
 * @returns {HTMLElement}
 */
export function connectionPanel(id, open, handlers) {
  const panel = new ConnectionPanel(id, open, handlers);
  repeat(() => panel.refresh(), open);
  return panel.element;
}
