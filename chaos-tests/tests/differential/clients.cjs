// Clients of a node: WebSockets and event streams. Each records its handshake, its frames and how it was closed.

const { once } = require('node:events');
const http = require('node:http');
const WebSocket = require('ws');
const { headersOf, responseOf } = require('./calls.cjs');
const { tokens } = require('./configuration.cjs');
const { Inbox } = require('./inbox.cjs');
const { parse } = require('./values.cjs');

const SUBPROTOCOLS = { hub: ['json.webpubsub.azure.v1'], reliable: ['json.reliable.webpubsub.azure.v1'] };
const SENTINEL = 'the-sentinel';

class Client {
  frames = new Inbox();
  /** Undefined if the node has rejected the client. */
  id;

  /**
   * `kind` is `plain`, `envelopes`, `stream`, `hub` or `reliable`. The backend's reply gives the client its `user`, `groups` and
   * `tags`. A hub's client has a token with `claims`, unless `token` is given. `socket` has options for the WebSocket.
   */
  static async open(run, kind, { api = 'main', user, groups, tags, claims, token, query, headers, path, protocols, socket } = {}) {
    const client = Object.assign(new Client(), { run, api, isOfHub: kind in SUBPROTOCOLS });
    const named = Object.entries({ 'posthorn-user-id': user, 'posthorn-groups': groups, 'posthorn-tags': tags }).filter(([, value]) => value);
    const earlierReply = run.backend.replies.connect;
    run.backend.replies.connect ??= { headers: Object.fromEntries(named) };
    path ??= client.isOfHub ? `/client/hubs/${api}` : `/${api}/prod`;
    if (client.isOfHub && token === undefined) token = tokens.hub(path, claims);
    const parameters = [kind === 'envelopes' && 'envelope=json', query].filter(Boolean).join('&');
    const url = `127.0.0.1:${run.node.ports.edge}${path}${parameters && '?'}${parameters}`;
    const options = { headers: { ...(token && { authorization: `Bearer ${token}` }), ...headers }, ...socket };
    run.backend.lastConnectionId = undefined;
    if (kind === 'stream') await client.#openStream(url, options);
    else await client.#openSocket(url, protocols ?? SUBPROTOCOLS[kind], options);
    run.backend.replies.connect = earlierReply;
    return client;
  }

  send(frame) {
    this.socket.send(typeof frame === 'string' || Buffer.isBuffer(frame) ? frame : JSON.stringify(frame));
  }

  /** Sends a frame of a hub with an `ackId`, and returns the answer. */
  async ask(frame) {
    this.send(frame);
    return (await this.frames.remove(({ type }) => type === 'ack')) ?? null;
  }

  /** Returns the frames that the node has accepted for this client so far. Those of histories can come later. */
  async received() {
    if (!this.frames.isEnded) await this.run.calls.http('POST', `/${this.api}/prod/@connections/${this.id}`, { body: SENTINEL });
    await this.frames.remove(has(SENTINEL));
    return this.frames.take();
  }

  /** Returns the frames once the node has handled all earlier messages of this client. */
  async answers() {
    this.send(this.isOfHub ? { type: 'invoke', target: 'event', event: 'sync', invocationId: 'sync', data: 0 } : { action: 'sync' });
    await this.frames.remove(has(SENTINEL));
    // A node that is closing the connection may still answer.
    return this.received();
  }

  /** Returns the frames up to the first that contains this text. */
  async until(text) {
    const last = await this.frames.find(has(text));
    return last ? this.frames.items.splice(0, this.frames.items.indexOf(last) + 1) : this.frames.take();
  }

  /** Null if the connection has ended. */
  async membership() {
    const connection = this.id && (await this.run.calls.grpc('GetConnection', { connectionId: this.id })).body?.connection;
    return connection ? { user: connection.userId ?? null, groups: connection.groups.sort() } : null;
  }

  /** Returns the backend's event. */
  close(code = 1000, reason = '') {
    this.closed ??= this.#close(code, reason);
    return this.closed;
  }

  async #close(code, reason) {
    if (this.socket) this.socket.close(code, reason);
    else this.request.destroy();
    if (this.id === undefined) return null;
    return (await this.run.backend.disconnects.remove(({ connectionId }) => connectionId === this.id)).event;
  }

  async #openSocket(url, protocols, options) {
    const socket = new WebSocket(`ws://${url}`, protocols, { perMessageDeflate: false, ...options });
    this.socket = socket;
    socket.on('message', (data, isBinary) => this.frames.push(isBinary ? { binary: data.toString('hex') } : frameOf(String(data))));
    socket.on('error', () => {});
    socket.on('close', (code, reason) => {
      this.frames.push({ close: code, reason: String(reason) });
      this.frames.end();
    });
    const response = await new Promise((resolve, reject) => {
      socket.on('upgrade', resolve).on('error', reject);
      socket.on('unexpected-response', (_, rejection) => resolve(rejection));
    });
    if (response.statusCode !== 101) return this.#onRejected(response);
    this.#onAccepted(response);
    if (Object.values(SUBPROTOCOLS).flat().includes(socket.protocol)) this.handshake.body = await this.frames.remove(() => true);
  }

  async #openStream(url, { headers }) {
    this.request = http.get(`http://${url}`, { headers: { accept: 'text/event-stream', ...headers }, agent: false });
    const [response] = await once(this.request.on('error', () => {}), 'response');
    if (response.statusCode !== 200) return this.#onRejected(response);
    this.#onAccepted(response);
    let rest = '';
    response.setEncoding('utf8').on('data', (text) => {
      const events = (rest + text).split('\n\n');
      rest = events.pop();
      // Comments come by a timer, and the time to return is random.
      const linesOf = (event) => event.split('\n').filter((line) => !/^(:|retry:|$)/.test(line));
      for (const lines of events.map(linesOf)) if (lines.length > 0) this.frames.push({ lines: lines.map(lineOf) });
    });
    response.on('error', () => {}).on('close', () => this.frames.end());
  }

  #onAccepted(response) {
    this.handshake = { status: response.statusCode, headers: headersOf(response.headers), body: null };
    this.id = this.run.backend.lastConnectionId;
  }

  async #onRejected(response) {
    this.handshake = await responseOf(response);
    this.frames.end();
  }
}

/** Only the node's own JSON may gain members. A payload must keep its bytes. */
function frameOf(text) {
  return /^\{\s*"(type|sequenceId|message)"\s*:/.test(text) ? parse(text) : { text };
}

function lineOf(line) {
  return line.startsWith('data: {"type":') ? parse(line.slice('data: '.length)) : line;
}

function has(text) {
  return (frame) => JSON.stringify(frame).includes(text);
}

/** Returns what each of these clients has received, by the same names. */
async function receivedBy(clients) {
  return Object.fromEntries(await Promise.all(Object.entries(clients).map(async ([name, client]) => [name, await client.received()])));
}

module.exports = { Client, SENTINEL, receivedBy };
