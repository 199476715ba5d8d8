// The nodes, and which of them leads.

import { act, call, repeat } from './api.js';
import { button, count, duration, facts, h, plural, redraw } from './dom.js';
import { drawRates, ratesOf } from './rates.js';

const STATES = { NODE_STATE_UNREACHABLE: 'unreachable', NODE_STATE_DRAINING: 'shutting down', NODE_STATE_PAUSED: 'paused' };
/** A route counts as failing for this long after a failure. */
const FAILING_MS = 5 * 60_000;

function nodeCard(node, cluster, most) {
  const isVoter = cluster.members.some((member) => member.nodeId === node.nodeId && member.isVoter);
  const role = cluster.leaderNodeId === node.nodeId ? 'leader' : isVoter ? 'voter' : 'member';
  const state = node.isReady ? (node.isOverloaded ? 'overloaded' : 'ready') : STATES[node.state] ?? 'not ready';
  const drain = () => confirm(`Shut node ${node.nodeId} down? Its clients reconnect to other nodes.`)
    && act(() => call('AdminService/DrainNode', { nodeId: node.nodeId }));
  return h('section', { class: 'card' },
    h('div', { class: 'row between' }, h('h2', {}, `Node ${node.nodeId}`), h('span', { class: `badge ${role}` }, role)),
    h('div', { class: `dot ${node.isReady && !node.isOverloaded ? '' : 'bad'}` }, state, ' ', h('span', { class: 'faint' }, node.notReadyBecause)),
    facts({
      Connections: count(node.connections),
      'Behind by': node.lag === undefined ? 'unknown' : plural(node.lag, 'entry').replace('entrys', 'entries'),
      'Running for': duration(node.uptimeMs),
      Version: node.software.replace('posthorn ', ''),
    }),
    h('meter', { max: Math.max(most, 1), value: node.connections, 'aria-label': 'Share of connections' }),
    h('div', { class: 'row between' }, h('a', { id: `connections-${node.nodeId}`, href: `#connections?node=${node.nodeId}` }, 'Show connections'),
      button('Drain', drain, { id: `drain-${node.nodeId}`, 'aria-label': `Drain node ${node.nodeId}` })));
}

export function showCluster(view) {
  return repeat(async () => {
    const [{ cluster }, { failures }] = await Promise.all([call('AdminService/GetCluster'), call('AdminService/ListFailures')]);
    document.getElementById('name').textContent = cluster.name;
    const ready = cluster.nodes.filter((node) => node.isReady).length;
    const most = Math.max(...cluster.nodes.map((node) => node.connections));
    const recent = failures.filter(({ requests }) => requests[0].atMs > Date.now() - FAILING_MS);
    const failing = new Set(recent.map(({ apiId, stage, route }) => JSON.stringify([apiId, stage, route]))).size;
    const tile = (value, label, href, isBad) => h(href ? 'a' : 'div', { id: label, class: `tile ${isBad ? 'bad' : ''}`, href }, h('b', {}, value), h('span', {}, label));
    redraw(view,
      h('h1', {}, 'Cluster'),
      h('div', { class: 'tiles' },
        tile(count(cluster.connections), 'connections', '#connections'),
        tile(count(failing), 'failing routes', '#failures', failing),
        tile(`${ready} of ${cluster.nodes.length}`, 'nodes ready', undefined, ready < cluster.nodes.length),
        tile(cluster.leaderNodeId === undefined ? 'none' : `node ${cluster.leaderNodeId}`, 'leader', undefined, cluster.leaderNodeId === undefined)),
      drawRates(ratesOf(cluster.nodes)),
      cluster.orphans > 0 && h('p', { class: 'faint' }, `${plural(cluster.orphans, 'connection')} of lost nodes: $disconnect is still to be called.`),
      h('div', { class: 'cards' }, cluster.nodes.map((node) => nodeCard(node, cluster, most))));
  });
}
