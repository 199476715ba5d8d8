// Uses the pages with tokens that have few permissions, and with tokens that are pasted badly.
import assert from "node:assert/strict";

import { write } from "../browser.mjs";
import { button, call, check, connect, finish, visit } from "./chat.mjs";

await check("a token with an invalid character gets the form again", async (page) => {
  for (const token of ["“root”", "root\u200b"]) {
    await page.reload();
    await write(page, "Token", token);
    await page.locator("#sign-in").getByText("This token has an invalid character").waitFor();
  }
});

await check("a user is found without the permission get", async (page) => {
  const { id } = await connect("ann");
  await visit("#connections?user=ann", "lister");
  await page.getByRole("row", { name: `${id} ann chat / prod` }).waitFor();
  await page.getByText("They need the permission get.").waitFor();
});

await check("a history names its permission", async (page) => {
  await visit("#groups?api=chat&stage=prod&group=room-1", "reader");
  await page.getByText("Reading the history or the values needs the permission group for chat / prod.").waitFor();
});

await check("a token that may only read is offered no action", async (page) => {
  const { id } = await connect("ann");
  await call("BanService/BlockClients", { apiId: "chat", stage: "prod", userId: "eve" });
  const views = {
    "#cluster": "Show connections",
    [`#connections?id=${id}`]: "Post needs the permission post for chat / prod.",
    "#groups": "Publish needs the permission post for chat / prod.",
    "#bans": "user blocked",
  };
  for (const [address, text] of Object.entries(views)) {
    await visit(address, "reader");
    await page.getByText(text).waitFor();
    assert.equal(await button(page, /^(Drain|Disconnect|Post|Publish|Lift|Block)/).count(), 0, address);
  }
});

await check("a missing button is explained by its permission", async (page) => {
  const { id } = await connect("ann");
  await visit(`#connections?id=${id}`, "reader");
  await page.getByText("Closing this connection needs the permission delete for chat / prod.").waitFor();
  await visit("#cluster", "reader");
  await page.getByText("Draining a node needs the permission admin.").waitFor();
});

await check("the operators' pages ask a backend for the permission inspect", async (page) => {
  for (const address of ["#failures", "#groups", "#top", "#cluster"]) {
    await visit(address, "backend");
    await page.getByText(/needs the permission inspect\b/).waitFor();
  }
});

await check("a connection of another API has not ended", async (page) => {
  const { id } = await connect("ann");
  await visit(`#connections?id=${id}`, "other");
  const panel = page.getByRole("region", { name: "Connection" });
  await panel.getByText("No open connection with this ID was found.").waitFor();
  await panel.getByText("Stages for which you lack the permission get are left out.").waitFor();
  assert.equal(await button(panel, /^(Disconnect|Post)/).count(), 0);
});

await check("the header has the cluster's name only while a user is signed in", async (page) => {
  await visit("#connections");
  await page.getByRole("link", { name: "Posthorn test" }).waitFor();
  await button(page, "Sign out").click();
  await page.getByRole("heading", { name: "Sign in" }).waitFor();
  assert.equal(await page.locator("#name").textContent(), "");
});

await finish();
