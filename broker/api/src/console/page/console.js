// Shows the view that the address names.

import { begin, repeat } from './api.js';
import { showApis } from './apis.js';
import { showBans } from './bans.js';
import { onSlowReads, shown } from './calls.js';
import { showClient } from './client.js';
import { loadCluster, showCluster } from './cluster.js';
import { showConnections } from './connections.js';
import { h } from './dom.js';
import { showEditor } from './editor.js';
import { lacking, may, refreshEndpoints } from './endpoints.js';
import { showFailures } from './failures.js';
import { showGroups } from './groups.js';
import { askForToken } from './sign-in.js';
import { showDefinition, showStage } from './stages.js';
import { showTop } from './top.js';

const BELOW_APIS = { api: showStage, definition: showDefinition, edit: showEditor };
const VIEWS = {
  cluster: showCluster, apis: showApis, top: showTop, connections: showConnections, failures: showFailures, groups: showGroups, client: showClient,
  bans: showBans, ...BELOW_APIS,
};
const FOR_INSPECTORS = ['cluster', 'failures', 'top'];
/** Each refresh also shows whether the node still responds. */
const ENDPOINTS_REFRESH_MS = 4000;
const view = document.getElementById('view');
const clusterName = document.getElementById('name');

function route() {
  const [name, query] = location.hash.slice(1).split('?');
  const current = VIEWS[name] ? name : 'apis';
  begin();
  for (const link of document.querySelectorAll('header nav a')) {
    const isCurrent = link.hash === `#${current in BELOW_APIS ? 'apis' : current}`;
    if (isCurrent) document.title = `${link.textContent} – Posthorn`;
    if (isCurrent) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  view.replaceChildren();
  let isShown = false;
  const refresh = async () => {
    await refreshEndpoints();
    if (isShown) return;
    isShown = true;
    if (FOR_INSPECTORS.includes(current) && !may(['inspect'])) view.append(h('h1', {}, document.querySelector('header [aria-current]').textContent), lacking('This page', ['inspect']));
    else VIEWS[current](view, new URLSearchParams(query));
    // The view shows the errors of its own calls.
    if (!clusterName.textContent && may(['inspect'])) loadCluster().catch(() => {});
  };
  repeat(refresh, shown, ENDPOINTS_REFRESH_MS);
}

onSlowReads((isWaiting) => {
  document.getElementById('loading').hidden = !isWaiting;
});
addEventListener('hashchange', route);
addEventListener('signedin', () => {
  clusterName.textContent = '';
  route();
});
addEventListener('unauthenticated', () => {
  begin();
  clusterName.textContent = '';
  view.replaceChildren();
  askForToken();
});
route();
