// Suspends the console's own node, so that it neither responds nor closes its sockets.
import assert from "node:assert/strict";

import { follow } from "../browser.mjs";
import { check, finish, nodes, visit } from "./chat.mjs";

await check("a page is marked as outdated until its node responds again", async (page) => {
  await visit("#cluster");
  await page.getByText("1 of 1").waitFor();
  process.kill(nodes[0].pid, "SIGSTOP");
  try {
    await page.getByText(/^This node does not respond. No update since [\d:]+\.$/).waitFor();
    assert.equal(await page.locator("main.is-stale").count(), 1);
  } finally {
    process.kill(nodes[0].pid, "SIGCONT");
  }
  await page.locator("#problem").waitFor({ state: "hidden" });
  assert.equal(await page.locator("main.is-stale").count(), 0);
});

await check("a page that waits for its node says so", async (page) => {
  await visit("#cluster");
  await page.getByText("1 of 1").waitFor();
  process.kill(nodes[0].pid, "SIGSTOP");
  try {
    await follow(page, "Bans");
    await page.getByText("Loading…").waitFor();
  } finally {
    process.kill(nodes[0].pid, "SIGCONT");
  }
  await page.getByText("No user or address is banned.").waitFor();
  await page.getByText("Loading…").waitFor({ state: "hidden" });
});

await finish();
