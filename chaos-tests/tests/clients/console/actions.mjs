// Publishes, posts, disconnects and blocks: with double clicks, lost responses and a change of mind.
import assert from "node:assert/strict";

import { follow, write } from "../browser.mjs";
import { button, call, check, connect, dialog, finish, visit } from "./chat.mjs";

const ROOM = "#groups?api=chat&stage=prod&group=room-1";

/** The next call of this method takes effect, but its response does not arrive. */
const loseResponse = (page, method) =>
  page.route(`**/${method}`, (route) => route.fetch().then(() => route.abort()), { times: 1 });

await check("a publish goes to the stage that is chosen, and asks before it reaches everyone", async (page) => {
  const [customer, tester] = await Promise.all([connect("customer"), connect("tester", { stage: "staging" })]);
  await visit("#groups");
  await page.getByLabel("Message to 1 connection").waitFor();
  await page.getByLabel("API and stage").selectOption({ label: "chat / staging" });
  await write(page, "Message to 1 connection", "cancelled");
  await dialog.getByRole("heading", { name: "Publish to everyone in chat / staging" }).waitFor();
  await dialog.getByText("the whole stage: 1 connection").waitFor();
  await button(dialog, "Cancel").click();
  await write(page, "Message to 1 connection", "news");
  await button(dialog, "Publish").dblclick();
  await page.getByText("Accepted for 1 connection.").waitFor();
  assert.deepEqual([await customer.received(), await tester.received()], [[], ["news"]]);
});

await check("a search for groups does not turn the panel into that of everyone", async (page) => {
  const [member, outsider] = await Promise.all([connect("member", { groups: "hall" }), connect("outsider")]);
  await visit("#groups?api=chat&stage=prod&group=hall");
  await write(page, "Groups that begin with", "hall");
  await write(page, "Message to 1 connection", "hello");
  await page.getByText("Accepted for 1 connection.").waitFor();
  assert.deepEqual([await member.received(), await outsider.received()], [["hello"], []]);
  await write(page, "Groups that begin with", "other");
  await page.getByText("Choose a group.").waitFor();
  assert.equal(await button(page, "Publish").count(), 0);
});

for (const [address, verb, method] of [[() => ROOM, "Publish", "Publish"], [(id) => `#connections?id=${id}`, "Post", "PostToConnection"]]) {
  await check(`${verb} has one effect after a double click, and after a lost response`, async (page) => {
    const client = await connect("ann", { groups: "room-1" });
    await visit(address(client.id));
    const input = page.getByLabel("Message to");
    const send = async (click) => {
      await button(page, verb)[click]();
      await page.waitForFunction((element) => !element.value, await input.elementHandle());
    };
    await input.fill("once");
    await send("dblclick");
    assert.deepEqual(await client.received(), ["once"]);

    await loseResponse(page, method);
    await write(page, "Message to", "again");
    await page.getByText("Your request may have taken effect.").waitFor();
    await send("click");
    assert.deepEqual(await client.received(), ["again"]);
    // After a success, the same text is a new message.
    await input.fill("again");
    await send("click");
    assert.deepEqual(await client.received(), ["again"]);
  });
}

await check("a history shows what was just published", async (page) => {
  await connect("ann", { groups: "room-2" });
  await visit(ROOM.replace("room-1", "room-2"));
  await write(page, "Message to 1 connection", "first");
  await page.locator("ol.log").getByText("first").waitFor();
  await page.getByRole("row", { name: /^room-2 1 1 kept/ }).waitFor();
});

await check("a new search closes the panel of the previous user", async (page) => {
  const [ann, bob] = await Promise.all([connect("ann"), connect("bob")]);
  await visit(`#connections?id=${ann.id}`);
  await button(page, "Disconnect").waitFor();
  await write(page, "User", "bob");
  await page.getByRole("link", { name: ann.id }).waitFor({ state: "hidden" });
  await page.getByRole("link", { name: bob.id }).waitFor();
  assert.equal(await button(page, "Disconnect").count(), 0);
});

await check("a connection that was closed is shown as ended, and has no actions", async (page) => {
  const { id } = await connect("ann");
  await visit(`#connections?id=${id}`);
  await loseResponse(page, "DeleteConnection");
  await button(page, "Disconnect").dblclick();
  await dialog.getByRole("heading", { name: `Disconnect connection ${id} of ann in chat / prod` }).waitFor();
  await button(dialog, "Disconnect").click();
  await dialog.getByText("Your request may have taken effect.").waitFor();
  await button(dialog, "Disconnect").click();
  await dialog.waitFor({ state: "hidden" });
  await page.getByText("This connection has ended.").waitFor();
  await page.getByRole("row", { name: id }).getByText("ended").waitFor();
  assert.equal(await button(page, /^(Disconnect|Post)/).count(), 0);
});

await check("a ban of a network counts its connections, and asks again if they are the majority", async (page) => {
  const [client] = await Promise.all([connect("ann"), connect("bob")]);
  await visit("#bans?api=chat&stage=prod&address=");
  for (const network of ["127.0.0.0/8", "0.0.0.0/0"]) {
    await write(page, "User, address or network", network);
    await dialog.getByText("This closes 2 of 2 connections of the stage.").waitFor();
    await button(dialog, "Block").click();
    await page.getByLabel("Block it anyway").and(page.locator(":focus")).waitFor();
    await button(dialog, "Cancel").click();
  }
  await write(page, "User, address or network", "192.0.2.0/24");
  await dialog.getByText("This closes 0 of 2 connections of the stage.").waitFor();
  assert.equal(await page.getByLabel("Block it anyway").count(), 0);
  assert.deepEqual(await client.received(), []);
});

await check("a second block says that it replaces the first, and does so", async (page) => {
  await call("BanService/BlockClients", { apiId: "chat", stage: "prod", userId: "eve" });
  await visit("#bans?api=chat&stage=prod&user=eve");
  const row = page.getByRole("row", { name: "eve user blocked" });
  await row.getByText("when lifted").waitFor();
  await button(page, /^Block/).click();
  await dialog.getByText("This replaces the current block, which lasts until it is lifted.").waitFor();
  await button(dialog, "Block").click();
  await row.locator("[data-name=Ends] time").waitFor();
});

await check("a change that fails after its user has left the page is reported", async (page) => {
  const left = Promise.withResolvers();
  await page.route("**/Publish", (route) => left.promise.then(() => route.abort()));
  await visit(ROOM);
  await Promise.all([page.waitForRequest("**/Publish"), write(page, "Message to", "late")]);
  await follow(page, "Bans");
  left.resolve();
  await page.locator("#problem").getByText(/earlier page was not confirmed.* may have taken effect/).waitFor();
});

await check("an invalid network is rejected before the question", async (page) => {
  await visit("#bans?api=chat&stage=prod&address=");
  await write(page, "User, address or network", "10.0.0.0/x");
  await page.locator("#problem").getByText(/^Address: must be an IP address/).waitFor();
});

await check("the focus goes to the result when a ban is lifted", async (page) => {
  await call("BanService/BlockClients", { apiId: "chat", stage: "prod", userId: "mallory" });
  await visit("#bans");
  await button(page, "Lift the ban of mallory").press("Enter");
  await button(dialog, "Lift").press("Enter");
  await page.locator("p:focus", { hasText: "The ban of mallory in chat / prod is lifted." }).waitFor();
});

await finish();
