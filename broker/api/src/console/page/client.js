// A client that connects to an API as a browser does. For a hub, it uses the client library.

import { call, endpoints, onSubmit, shown } from './api.js';
import { field, h, log, select } from './dom.js';
import { isError, reasonOf } from './failures.js';
import { readable, valueOf } from './messages.js';
import { connect as connectToHub } from './posthorn.js';

const HUB_ROLES = ['webpubsub.joinLeaveGroup', 'webpubsub.sendToGroup'];
/** The library's functions that send. */
const HUB_SENDS = [['sendToGroup', 'to a group'], ['send', 'as an event'], ['request', 'as a request']];
/** A node may reject a handshake before it records the failure. */
const RECORDING_MS = 300;
/** Allows for a difference between the clocks of the browser and the node. */
const RECENT_MS = 5000;

const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** The ways to connect that the stages accept. */
const waysOf = (stages) => stages.flatMap(({ api, stage, path, isPlain, isHub, hasWhoami }) => [
  isPlain && { name: `${api} / ${stage}`, api, stage, path, example: hasWhoami ? '{"action":"whoami"}' : '' },
  isHub && { name: `hub ${api}.${stage}`, api, stage, path: `/client/hubs/${api}.${stage}`, hub: `${api}.${stage}`, example: 'Hello!' },
]).filter(Boolean);

/** Browsers hide the response to a failed handshake, so this asks the nodes for the stage's latest one. */
async function explainRejection({ api, stage } = {}) {
  const since = Date.now() - RECENT_MS;
  await new Promise((resolve) => setTimeout(resolve, RECORDING_MS));
  const { failures = [], code } = await call('AdminService/ListFailures', { apiId: api, stage, route: '$connect' }).catch((error) => error);
  const latest = failures.find((failure) => failure.requests[0].atMs > since && isError(failure));
  if (latest) return { about: 'the latest failed handshake of this stage', text: [reasonOf(latest), latest.requests[0].error].filter(Boolean).join(': ') };
  const advice = 'Check the URL and its token, and that this browser can reach the port.';
  return { text: code === 'PermissionDenied' ? `${advice} The exact reason needs the permission \`inspect\`.` : advice };
}

/** Like `openHub`, returns functions that send and close. */
function openPlain({ url, subprotocol, way }, add, onClosed) {
  const socket = new WebSocket(url, words(subprotocol));
  const explain = async () => add(Date.now(), 'not connected', await explainRejection(way), 'failed');
  socket.addEventListener('error', explain);
  socket.addEventListener('open', () => socket.removeEventListener('error', explain));
  socket.onopen = () => add(Date.now(), 'connected', { text: [url, socket.protocol].filter(Boolean).join(', ') });
  socket.onmessage = async ({ data }) => add(Date.now(), 'received', readable(typeof data === 'string' ? data : await data.text()));
  socket.onclose = ({ code, reason }) => {
    add(Date.now(), 'closed', { text: `code ${code} ${reason}` }, code === 1006 ? 'failed' : '');
    onClosed();
  };
  const send = ({ text }) => {
    if (socket.readyState !== WebSocket.OPEN) throw new Error('connect first');
    socket.send(text);
    add(Date.now(), 'sent', readable(text), 'sent');
  };
  return { send, close: () => socket.close() };
}

function openHub({ url, groups, token }, add, onClosed) {
  /** Shows the frames as they arrive, so that large numbers keep their digits. */
  class Shown extends WebSocket {
    constructor(...values) {
      super(...values);
      this.addEventListener('message', ({ data }) => data === '{"type":"pong"}' || add(Date.now(), 'received', readable(data)));
    }
  }
  const onError = (error) => add(Date.now(), 'failed', { text: error.message }, 'failed');
  const client = connectToHub(url, { token, onError, WebSocket: Shown });
  client.onState((state, cause) => {
    add(Date.now(), state === 'open' ? 'connected' : state, { text: cause?.message ?? url }, state === 'waiting' ? 'failed' : '');
    if (state === 'closed') onClosed();
  });
  for (const group of words(groups)) {
    try {
      client.join(group);
    } catch (error) {
      onError(error);
    }
  }
  const send = ({ how, name, text }) => {
    add(Date.now(), 'sent', { ...readable(text), about: `${how === 'sendToGroup' ? 'group' : 'event'} ${name}` }, 'sent');
    const sent = client[how](name, valueOf(text));
    // The library reports the failures of the others itself.
    if (how === 'request') sent.catch(onError);
  };
  return { send, close: client.close };
}

export function showClient(view, parameters) {
  const { list, add } = log();
  const ways = waysOf(endpoints.stages);
  const asked = Object.fromEntries(parameters);
  const chosen = Math.max(ways.findIndex(({ api, stage }) => api === asked.api && stage === asked.stage), 0);
  const origin = `${endpoints.isSecure ? 'wss' : 'ws'}://${location.hostname}:${endpoints.port}`;
  let [opened, way] = [];
  shown.signal.addEventListener('abort', () => opened?.close());
  /** Undefined if the client connects without a token. */
  const tokensFor = ({ url, user, token }) => {
    if (token) return () => token;
    const { host, searchParams } = new URL(url);
    if (searchParams.has('access_token') || (host !== new URL(origin).host && !confirm(`Send a token of the hub to ${host}?`))) return undefined;
    const request = { apiId: way.hub, userId: user, roles: HUB_ROLES, minutes: 1 };
    // Another attempt would fail in the same way.
    const giveUp = (error) => {
      add(Date.now(), 'failed', { about: 'no token', text: error.message }, 'failed');
      return null;
    };
    return () => call('AdminService/CreateClientToken', request).then((created) => created.token, giveUp);
  };
  const onClosed = () => {
    submit.textContent = 'Connect';
    opened = undefined;
  };
  const toggle = onSubmit((values) => {
    if (opened) return opened.close();
    opened = way?.hub ? openHub({ ...values, token: tokensFor(values) }, add, onClosed) : openPlain({ ...values, way }, add, onClosed);
    submit.textContent = 'Disconnect';
  });
  const send = onSubmit((values) => {
    if (!opened) throw new Error('connect first');
    opened.send(values);
  });
  const submit = h('button', { class: 'main' }, 'Connect');
  const subprotocols = field('Subprotocols', 'subprotocol', { size: 20 });
  const ofHub = [field('User', 'user', { size: 8, value: 'operator' }), field('Groups', 'groups', { size: 10, value: 'room-1' }),
    field('Token', 'token', { size: 10, type: 'password', placeholder: 'optional', autocomplete: 'off' })];
  const ofHubMessage = [select('Send', 'how', HUB_SENDS), field('Name', 'name', { size: 10, value: 'room-1' })];
  const choose = (place) => {
    way = ways[place];
    connect.elements.url.value = origin + (way?.path ?? '/');
    message.elements.text.value = way?.example ?? '';
    subprotocols.hidden = !!way?.hub;
    for (const label of [...ofHub, ...ofHubMessage]) label.hidden = !way?.hub;
  };
  const connect = h('form', { class: 'row', onsubmit: toggle },
    select('Connect to', 'way', ways.map(({ name }, place) => [place, name]), { chosen, onchange: ({ target }) => choose(target.value) }),
    field('URL', 'url', { class: 'wide', required: true }), subprotocols, ofHub, submit);
  const message = h('form', { class: 'row', onsubmit: send }, ofHubMessage, field('Message', 'text', { class: 'wide' }), h('button', {}, 'Send'));
  choose(chosen);
  if (way?.hub && asked.route && !asked.route.startsWith('$')) {
    message.elements.how.value = 'send';
    message.elements.name.value = asked.route;
  } else if (asked.text) {
    message.elements.text.value = asked.text;
  }
  view.replaceChildren(h('h1', {}, 'Client'),
    h('p', { class: 'faint' }, 'Connects to your API as a browser does. For a hub, it gets a token first, unless you enter one.'),
    connect, h('section', { class: 'panel' }, list, message));
}
