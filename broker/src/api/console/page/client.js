// A client that connects to an API as a browser does.

import { call, endpoints, onSubmit, shown } from './api.js';
import { field, h, log, select } from './dom.js';
import { readable } from './messages.js';

const HUB_PROTOCOL = 'json.webpubsub.azure.v1';
const HUB_ROLES = ['webpubsub.joinLeaveGroup', 'webpubsub.sendToGroup'];
const HUB_EXAMPLE = '{"type":"sendToGroup","group":"room-1","dataType":"text","data":"Hello!"}';

const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** The ways to connect that the stages accept. */
const waysOf = (stages) => stages.flatMap(({ api, stage, path, isPlain, isHub, hasWhoami }) => [
  isPlain && { name: `${api} / ${stage}`, path, protocol: '', example: hasWhoami ? '{"action":"whoami"}' : '' },
  isHub && { name: `hub ${api}`, path: `/client/hubs/${api}`, hub: api, protocol: HUB_PROTOCOL, example: HUB_EXAMPLE },
]).filter(Boolean);

export function showClient(view) {
  const { list, add } = log();
  const ways = waysOf(endpoints.stages);
  const { signal } = shown;
  const origin = `${endpoints.isSecure ? 'wss' : 'ws'}://${location.hostname}:${endpoints.port}`;
  let [socket, way] = [];
  const toggle = onSubmit(async ({ url, subprotocol, user, groups }) => {
    if (socket) return socket.close();
    const address = new URL(url);
    const mayHaveToken = () => address.host === new URL(origin).host || confirm(`Send a token of the hub to ${address.host}?`);
    if (way?.hub && !address.searchParams.has('access_token') && mayHaveToken()) {
      const asked = { apiId: way.hub, userId: user, groups: words(groups), roles: HUB_ROLES, minutes: 1 };
      address.searchParams.set('access_token', (await call('AdminService/CreateClientToken', asked)).token);
    }
    // Another click may have connected meanwhile.
    if (socket) return;
    const connected = new WebSocket(address, words(subprotocol));
    socket = connected;
    signal.addEventListener('abort', () => connected.close());
    submit.textContent = 'Disconnect';
    connected.onopen = () => add(Date.now(), 'connected', { text: [url, connected.protocol].filter(Boolean).join(', ') });
    connected.onmessage = async ({ data }) => add(Date.now(), 'received', readable(typeof data === 'string' ? data : await data.text()));
    connected.onclose = ({ code, reason }) => {
      add(Date.now(), 'closed', { text: `code ${code} ${reason}` }, code === 1006 ? 'failed' : '');
      submit.textContent = 'Connect';
      socket = undefined;
    };
  });
  const send = onSubmit(({ text }) => {
    if (socket?.readyState !== WebSocket.OPEN) throw new Error('connect first');
    socket.send(text);
    add(Date.now(), 'sent', readable(text), 'sent');
  });
  const submit = h('button', { class: 'main' }, 'Connect');
  const ofHub = [field('User', 'user', { size: 8, value: 'operator' }), field('Groups', 'groups', { size: 10, value: 'room-1' })];
  const choose = (place) => {
    way = ways[place];
    connect.elements.url.value = origin + (way?.path ?? '/');
    connect.elements.subprotocol.value = way?.protocol ?? '';
    message.elements.text.value = way?.example ?? '';
    for (const label of ofHub) label.hidden = !way?.hub;
  };
  const connect = h('form', { class: 'row', onsubmit: toggle },
    select('Connect to', 'way', ways.map(({ name }, place) => [place, name]), { onchange: ({ target }) => choose(target.value) }),
    field('URL', 'url', { class: 'wide', required: true }), field('Subprotocols', 'subprotocol', { size: 20 }), ofHub, submit);
  const message = h('form', { class: 'row', onsubmit: send }, field('Message', 'text', { class: 'wide' }), h('button', {}, 'Send'));
  choose(0);
  view.replaceChildren(h('h1', {}, 'Client'),
    h('p', { class: 'faint' }, 'Connects to your API as a browser does. For a hub, it gets a token first.'),
    connect, h('section', { class: 'panel' }, list, message));
}
