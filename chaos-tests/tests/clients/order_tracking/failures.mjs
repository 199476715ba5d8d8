// Tabs follow their orders while nodes, networks, a page and the backend fail. Tokens last 20 seconds, and statuses never pause.
// The long failures of tabs happen together, and meanwhile those of the servers.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { connectsOf, eventually, failedCalls, host, nodeOf, NODES, nodes, recovered, replicas, start, startNode, startReplica, stop } from "./system.mjs";
import { open } from "./tab.mjs";

const STATUS_INTERVAL_MS = 200;
/** A token's 20 seconds, and the default leeway. */
const TOKEN_ENDS_MS = 50_000;

const published = { "order-1": [], "order-2": [] };
let isPublishing = true;
const say = (text) => console.log(`${process.uptime().toFixed(1)} s: ${text}`);

/** The warehouse never repeats a status, so each call must succeed. */
async function publishOne(order) {
  const text = `${order}: ${published[order].length}`;
  const response = await fetch(`http://${host}:9001/${order}`, { method: "POST", body: new URLSearchParams({ text }) });
  assert.equal(response.status, 200, await response.text());
  published[order].push(text);
}

async function follow(name, user, order) {
  const tab = Object.assign(await open(name, `order.html?user=${user}&order=${order}`), { user, order });
  await eventually(() => assert(tab.frames.some(({ type }) => type === "ack"), `${name} has no answer to its join`));
  return tab;
}

/** Waits until the tabs show a status that is not yet published. A page that joins late gets only the last 100. */
async function areLive(...tabs) {
  const counts = tabs.map(({ order }) => published[order].length);
  for (const [index, { name, order, texts }] of tabs.entries()) {
    const isNew = (text) => text.startsWith(order) && Number(text.split(": ")[1]) > counts[index];
    await eventually(async () => assert((await texts("li")).some(isNew), `${name} is stuck`));
  }
}

/** Waits until the warehouse's calls that are now in flight have ended. */
async function finishCalls() {
  const counts = Object.values(published).map((texts) => [texts, texts.length]);
  await eventually(() => assert(counts.every(([texts, count]) => texts.length > count), "the warehouse is stuck"));
}

async function goOffline(tab) {
  await tab.setOffline(true);
  await sleep(60_000);
  await eventually(async () => assert((await tab.texts("li")).length < published[tab.order].length - 50, "the tab was not offline"));
  await tab.setOffline(false);
}

async function freezePage(tab) {
  const thaw = await tab.freeze();
  await sleep(TOKEN_ENDS_MS + 5000);
  const frozenMs = await thaw();
  assert(frozenMs > TOKEN_ENDS_MS, `the page was frozen for only ${frozenMs} ms`);
}

/** The tab gets no sign of this. Its first attempt at a new socket is swallowed, too. */
async function dropPackets(tab) {
  const { sockets } = tab;
  tab.link.swallow();
  await eventually(() => assert(tab.sockets > sockets, "the tab has not noticed its dead socket"));
  await sleep(1000);
  tab.link.repair();
}

/** A tab keeps reloading, so that the backend gets events. The second replica stops without warning. */
async function redeploy() {
  const visitor = await follow("the tab that reloads", "ann", "order-1");
  const visit = () => visitor.page.reload().then(() => areLive(visitor));
  for (const [replica, signal] of ["SIGTERM", "SIGKILL"].entries()) {
    await Promise.all([stop(replicas[replica], signal), visit()]);
    await visit();
    await startReplica(replica);
    // The balancer tries each replica once. A call that has found this one down would fail if the other stopped now.
    await finishCalls();
    say(`replica ${replica} is new`);
  }
  await visitor.page.close();
}

/** The node stays frozen until its tabs have left it by themselves. */
async function failServers(frozenNode, tabs) {
  nodes[frozenNode].kill("SIGSTOP");
  say(`node ${frozenNode} is frozen`);
  await Promise.all([areLive(...tabs), redeploy()]);
  nodes[frozenNode].kill("SIGCONT");
  say(`node ${frozenNode} is thawed`);
  for (const node of NODES) {
    await recovered();
    await stop(nodes[node], "SIGKILL");
    say(`node ${node} is killed`);
    await areLive(...tabs);
    await startNode(node);
  }
}

await start();
await recovered();
for (const order in published) await publishOne(order);
const tabs = [];
for (const name of ["at the frozen node", "offline", "frozen", "behind a dead link"]) tabs.push(await follow(`the tab ${name}`, "ann", "order-1"));
const [stranded, offline, frozen, deaf] = tabs;
const ben = await follow("ben", "ben", "order-2");
const cleo = await follow("cleo", "cleo", "order-1");
const dora = Object.assign(await open("dora", "dispatch.html?user=dora"), { user: "dora" });
const seesOnline = (users) => eventually(async () => assert.deepEqual(await dora.texts("output"), [users]));
await seesOnline("ann, ben, cleo");
const publishing = Object.keys(published).map(async (order) => {
  while (isPublishing) await Promise.all([publishOne(order), sleep(STATUS_INTERVAL_MS)]);
});
await areLive(...tabs, ben);
await recovered();

// A tab repeats a handshake that is slow, so its first connection may be gone.
const currentNodeOf = (tab) => nodeOf(tab.events("connected").at(-1).connectionId);
const frozenNode = currentNodeOf(stranded);
const spared = [ben, cleo, dora].filter((tab) => currentNodeOf(tab) !== frozenNode);
const connectsBefore = Object.fromEntries(spared.map(({ user }) => [user, connectsOf(user)]));
assert(spared.length, "nginx has not spread the tabs");
say("all tabs are open");
await Promise.all([
  failServers(frozenNode, [stranded, ben]),
  ...[[goOffline, offline], [freezePage, frozen], [dropPackets, deaf]].map(async ([fail, tab]) => {
    await fail(tab);
    say(`${tab.name} may go on`);
    await areLive(tab);
    say(`${tab.name} has caught up`);
  }),
]);
await areLive(...tabs, ben);
isPublishing = false;
await Promise.all(publishing);

for (const { name, order, texts, sockets, events } of [...tabs, ben]) {
  await eventually(async () => assert.equal((await texts("li")).at(-1), published[order].at(-1), name));
  assert.deepEqual(await texts("li"), published[order], name);
  assert.deepEqual(await texts("[role=alert]"), [""], `${name} has got a reset or an error`);
  say(`${name}: ${published[order].length} statuses, ${sockets} sockets, ${events("connected").length} connections`);
}
for (const { name, events } of [offline, frozen]) assert(events("connected").length > 1, `the token of ${name} has not expired`);
// These connections have outlasted their first tokens, and three killed nodes.
for (const { user, events } of spared) {
  say(`${user}: ${events("tokenRefreshed").length} refreshes, ${connectsOf(user)} $connect`);
  await eventually(() => assert(events("tokenRefreshed").length >= 3, `${user} has too few refreshes`));
  assert.equal(connectsOf(user), connectsBefore[user], `${user} has a new connection`);
}
assert.deepEqual(await cleo.texts("[role=alert]"), ["You cannot follow this order."]);
assert.deepEqual(cleo.frames.filter(({ type }) => type === "message"), []);
for (const { name, frames } of [...tabs, ben]) assert(!frames.some(({ notice }) => notice?.startsWith("online")), `${name} sees who is online`);
for (const { name, errors } of [...tabs, ben, cleo, dora]) assert.deepEqual(errors, [], name);
assert.deepEqual(failedCalls(), []);
await seesOnline("ann, ben, cleo");
await ben.page.goto("about:blank");
await seesOnline("ann, cleo");
console.log("ok");
process.exit();
