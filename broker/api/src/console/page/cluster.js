// The nodes, which of them leads, and the links to other cells.

import { repeat } from './api.js';
import { call } from './calls.js';
import { otherCells } from './cells.js';
import { count, h, plural, redraw } from './dom.js';
import { lacking, may } from './endpoints.js';
import { nodeCard } from './nodes.js';
import { messageChart } from './rates.js';

const tile = (value, label, href, isBad) => h(href ? 'a' : 'div', { id: `tile ${label}`, class: `tile ${isBad ? 'bad' : ''}`, href }, h('b', {}, value), h('span', {}, label));

/** Also shows the cluster's name in the header. */
export async function loadCluster() {
  const { cluster } = await call('AdminService/GetCluster');
  document.getElementById('name').textContent = cluster.cellId === undefined ? cluster.name : `${cluster.name}, cell ${cluster.cellId}`;
  return cluster;
}

export const showCluster = (view) => repeat(async () => {
  const cluster = await loadCluster();
  const ready = cluster.nodes.filter((node) => node.isReady).length;
  const ending = cluster.nodes.reduce((sum, node) => sum + Number(node.disconnectsUnderWay ?? 0), 0);
  const pending = ending + Number(cluster.orphans ?? 0);
  // The directory keeps a connection until its `$disconnect` has been handled.
  const open = Math.max(cluster.connections - ending, 0);
  redraw(view,
    h('h1', {}, 'Cluster'),
    h('div', { class: 'tiles' },
      tile(count(open), 'connections', '#connections'),
      tile(`${ready} of ${cluster.nodes.length}`, 'nodes ready', undefined, ready < cluster.nodes.length),
      tile(cluster.leaderNodeId === undefined ? 'none' : `node ${cluster.leaderNodeId}`, 'leader', undefined, cluster.leaderNodeId === undefined)),
    h('div', { class: 'rates' }, messageChart(cluster)),
    pending > 0 && h('p', { class: 'faint' }, `${plural(pending, 'closed connection')}: $disconnect is still pending.`),
    h('div', { class: 'cards' }, cluster.nodes.map((node) => nodeCard(node, cluster))),
    !may(['admin']) && lacking('Draining a node', ['admin']),
    otherCells(cluster));
});
