// The nodes, which of them leads, the links to other cells, and the routes that fail.

import { call, repeat, shown } from './api.js';
import { otherCells } from './cells.js';
import { listDeployments } from './deployments.js';
import { count, h, plural, redraw } from './dom.js';
import { nodeCard } from './nodes.js';
import { drawRates, ratesOf } from './rates.js';
import { COUNTS_REFRESH_MS, isInTrouble, missingCounts, routesOf, worstRoutes } from './routes.js';

const tile = (value, label, href, isBad) => h(href ? 'a' : 'div', { id: label, class: `tile ${isBad ? 'bad' : ''}`, href }, h('b', {}, value), h('span', {}, label));

/** A user who may only deploy begins at the APIs. */
async function redirectDeployer(error) {
  const mayDeploy = () => listDeployments().then(({ grants }) => grants.length > 0, () => false);
  if (error.code === 'PermissionDenied' && !location.hash && await mayDeploy()) location.replace('#apis');
  throw error;
}

export function showCluster(view) {
  let cluster;
  let counts;
  const draw = () => {
    if (!cluster) return;
    const ready = cluster.nodes.filter((node) => node.isReady).length;
    const pending = cluster.nodes.reduce((sum, node) => sum + Number(node.disconnectsUnderWay ?? 0), Number(cluster.orphans ?? 0));
    const routes = routesOf(counts?.apis ?? []);
    const inTrouble = routes.filter(isInTrouble).length;
    redraw(view,
      h('h1', {}, 'Cluster'),
      h('div', { class: 'tiles' },
        tile(count(cluster.connections), 'connections', '#connections'),
        tile(counts ? count(inTrouble) : '…', 'slow or failing routes', '#failures', inTrouble),
        tile(`${ready} of ${cluster.nodes.length}`, 'nodes ready', undefined, ready < cluster.nodes.length),
        tile(cluster.leaderNodeId === undefined ? 'none' : `node ${cluster.leaderNodeId}`, 'leader', undefined, cluster.leaderNodeId === undefined)),
      drawRates(ratesOf(cluster.nodes)),
      pending > 0 && h('p', { class: 'faint' }, `${plural(pending, 'closed connection')}: $disconnect is still pending.`),
      h('div', { class: 'cards' }, cluster.nodes.map((node) => nodeCard(node, cluster))),
      otherCells(cluster),
      worstRoutes(routes), missingCounts(counts?.missingNodeIds ?? []));
  };
  repeat(async () => {
    counts = await call('AdminService/ListApis');
    draw();
  }, shown, COUNTS_REFRESH_MS);
  return repeat(async () => {
    ({ cluster } = await call('AdminService/GetCluster').catch(redirectDeployer));
    document.getElementById('name').textContent = cluster.cellId === undefined ? cluster.name : `${cluster.name}, cell ${cluster.cellId}`;
    draw();
  });
}
