// Searches for failures, members and connections in a cluster of three nodes.
import assert from "node:assert/strict";
import { once } from "node:events";

import { fitsOnPhone, follow, write } from "../browser.mjs";
import { button, call, check, connect, dialog, finish, visit } from "./chat.mjs";

/** Sends a message that matches no route, and returns its request ID. */
async function fail({ socket }) {
  socket.send("{}");
  const [{ data }] = await once(socket, "message");
  return JSON.parse(data).requestId;
}

const [ann, bob] = [await connect("ann"), await connect("bob", { node: 1 })];
const requestId = await fail(ann);
await fail(bob);

await check("a search by ID has the counts of all nodes, and survives a step back", async (page) => {
  await visit("#failures");
  await page.getByText("2 in total").waitFor();
  await write(page, "Request, connection", requestId);
  await page.getByRole("row", { name: bob.id, includeHidden: true }).waitFor({ state: "detached" });
  await page.getByText("2 in total").waitFor();
  await follow(page, ann.id);
  await page.goBack();
  await page.getByRole("row", { name: requestId }).waitFor();
  assert.equal(await page.getByLabel("Request, connection").inputValue(), requestId);
});

await check("a request that is no longer kept is referred to the log", async (page) => {
  await visit("#failures?text=forgotten");
  await page.getByText(/only the latest 16 requests.* logs/).waitFor();
});

await check("all members of a large group can be seen and searched", async (page) => {
  // The admin listener allows too few sockets for all at once.
  for (let first = 0; first < 102; first += 17) {
    await Promise.all(Array.from({ length: 17 }, (_, place) => connect(`user'${first + place}`, { groups: "hall", node: place % 3 })));
  }
  await visit("#groups?api=chat&stage=prod&group=hall");
  const panel = page.getByRole("region", { name: "Members" });
  await button(panel, "Show more").press("Enter");
  await panel.locator("tbody tr").nth(101).waitFor();
  await panel.locator("tbody tr").nth(100).locator("a:focus").waitFor();
  assert.equal(await button(panel, "Show more").count(), 0);
  await write(page, "Find a member", "user'10");
  await panel.locator("tbody tr").nth(3).waitFor({ state: "detached" });
  assert.deepEqual((await panel.locator("[data-name=User]").allTextContents()).sort(), ["user'10", "user'100", "user'101"]);
  await fitsOnPhone(page);
});

await check("the latest values follow a publish", async (page) => {
  await visit("#groups?api=chat&stage=prod&group=scores");
  await page.getByLabel("Key").fill("home");
  await write(page, "Message to 0 connections", "3");
  await page.getByRole("row", { name: "home 3" }).waitFor();
});

await check("Busiest counts active connections, and a block counts all", async (page) => {
  const busy = await connect("eve");
  await connect("eve");
  for (let sent = 0; sent < 200; sent++) busy.socket.send("{}");
  await visit("#top?kind=users");
  const row = page.getByRole("row", { name: /^eve / });
  assert.equal(await row.locator("[data-name='Active connections']").textContent(), "1");
  await row.getByRole("link", { name: "Block…" }).click();
  await button(page, /^Block/).click();
  await dialog.getByText("This closes 2 of 2 connections").waitFor();
});

await check("a refresh neither takes the focus from a link nor scrolls back to it", async (page) => {
  const { id } = await connect("ann", { groups: "hall" });
  await page.setViewportSize({ width: 1280, height: 150 });
  for (const [address, name] of [[`#connections?id=${id}`, "hall"], ["#cluster", "Show connections"]]) {
    await visit(address);
    const link = page.getByRole("link", { name }).first();
    await link.waitFor();
    const focused = await link.evaluateHandle((own) => {
      own.focus();
      scrollTo(0, 0);
      return own;
    });
    await page.waitForFunction((own) => !own.isConnected, focused);
    assert.deepEqual(await page.evaluate(() => [document.activeElement.text, scrollY]), [name, 0]);
  }
  await page.setViewportSize({ width: 1280, height: 760 });
});

await check("the focus stays in a list when its row leaves", async (page) => {
  const client = await connect("ann");
  const row = page.getByRole("row", { name: await fail(client) });
  await visit("#failures");
  await page.locator("details", { hasText: client.id }).locator("summary").press("Enter");
  await row.getByRole("link").focus();
  while (await row.count()) await fail(client);
  await page.locator("tbody a:focus").waitFor();
});

await check("the focus goes to a panel that opens, and back to its row", async (page) => {
  const { id } = await connect("ann", { groups: "hall" });
  await visit("#connections");
  await page.getByRole("link", { name: id }).press("Enter");
  await page.locator("h2:focus", { hasText: id }).waitFor();
  await button(page, "Hide").press("Enter");
  await page.locator("a:focus", { hasText: id }).waitFor();
  await visit("#groups?api=chat&stage=prod");
  await page.getByRole("link", { name: "hall" }).press("Enter");
  await page.locator("h2:focus", { hasText: "hall" }).waitFor();
});

await check("a node that does not respond gets one call, and hides no connection", async (page) => {
  const silent = await Promise.all(["a", "b", "c"].map((user) => connect(user, { node: 1 })));
  const other = await connect("served", { node: 2 });
  const timeout = Promise.withResolvers();
  let calls = 0;
  await page.route("**/GetConnection", (route) => {
    if (route.request().postDataJSON().connectionId === other.id) return route.continue();
    if (silent.some(({ id }) => route.request().postData().includes(id))) calls++;
    return timeout.promise.then(() => route.abort());
  });
  await visit("#connections");
  const unknown = () => Promise.all(silent.map(({ id }) => page.getByRole("row", { name: `${id} unknown` }).waitFor()));
  await unknown();
  timeout.resolve();
  await page.getByRole("row", { name: `${other.id} served` }).waitFor();
  await unknown();
  assert.equal(calls, 1);
});

await check("errors and causes have the words of the page", async (page) => {
  await visit("#connections?id=short&ip=nowhere");
  await page.getByText("This is not a connection ID.").waitFor();
  await page.locator("#problem").getByText(/^Address: /).waitFor();
  const { id } = await connect("ann");
  await visit(`#connections?id=${id}`);
  await page.getByText("watching").waitFor();
  await call("ConnectionService/DeleteConnection", { connectionId: id });
  await page.getByText(/^ended .*closed by a backend$/).waitFor();
});

await check("the links of the navigation are large enough for a finger", async (page) => {
  await page.setViewportSize({ width: 390, height: 844 });
  for (const link of await page.locator("header nav a").all()) assert((await link.boundingBox()).height >= 44);
});

await finish();
