// A deployment has renamed the route that the clients of `chat/prod` use. Finds the cause, rolls back, and then removes the stages.
import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";

import { end, fitsOnPhone, follow, open, picture, reloadUntil, values, write } from "../browser.mjs";
import { button, confirm, differences, show, stage } from "./deploying.mjs";

const [configFile] = values;
const page = await open("");
const outage = page.getByRole("region", { name: "chat / prod is failing" });
const chart = (name) => page.getByRole("figure", { name });

await reloadUntil(page, outage.getByText("Messages from clients have failed"));
await outage.getByText("The message matches no route").waitFor();
await outage.getByText(/deployment 2 by .*: Shorten the route key/).waitFor();
const rows = await page.locator("tbody tr").allInnerTexts();
assert.match(rows[0], /^chat \/ prod\s+failing\s+12\s/);
assert.match(rows[1], /^chat \/ dev\s+idle\s+0\s/);
await picture(page, "console-apis", 560);
await fitsOnPhone(page);
await follow(page, "Show failures");
await page.locator("summary", { hasText: "The message matches no route" }).getByText(/\d per minute/).waitFor();

// An address without a stage opens the one that fails.
await page.goto(page.url().replace(/#.*/, "#api?id=chat"));
await stage(page, "prod").getByRole("row", { name: /^no matching route .* 100 %/ }).waitFor();
await reloadUntil(page, chart("Errors").locator(".legend", { hasText: /^handshakes and messages [1-9]/ }));
await chart("Connections").getByText("open 12").waitFor();
await chart("Integration latency").locator(".legend", { hasText: /^p99 / }).waitFor();
const heights = (await chart("Errors").locator("path").last().getAttribute("d")).match(/V\d+H/g);
assert.equal(heights[0], "V1000H", "the chart begins at zero");
assert.notEqual(heights.at(-1), "V1000H");
assert.match((await chart("Messages").locator(".mark title").allTextContents()).join("\n"), /^Deployment 2 .*\nDeployment 1 .*First release$/);
await picture(page, "console-api", 1876);
await fitsOnPhone(page);

await follow(page, "APIs");
await button(outage, "Roll back to deployment 1").click();
await page.getByRole("dialog", { name: "Roll chat / prod back to deployment 1" }).waitFor();
assert.match((await differences(page)).join(), /routes\.sendmessage/);
await confirm(page, "Roll back", 1, "prod");
await page.getByRole("row", { name: /^sendmessage backend/ }).waitFor();
// The stage still counts as failing, but another rollback would break it again.
await outage.getByText("Rolled back from deployment 2").waitFor();
await outage.getByText("No request has failed since this change.").waitFor();
assert.equal(await outage.getByRole("button").count(), 0);

await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
const clipboard = await page.evaluateHandle(() => navigator.clipboard);
for (const name of ["WebSocket URL", "AWS SDK endpoint"]) {
  const url = page.locator(`dt:text('${name}') + dd`);
  await button(url, "Copy").click();
  await button(url, "Copied").waitFor();
  assert.equal(await clipboard.evaluate((own) => own.readText()), await url.locator("code").textContent());
  // From now on, the page is as without a secure context.
  await page.evaluate(() => Object.defineProperty(navigator, "clipboard", { value: undefined }));
}

await button(await show(page, "dev"), "Remove").click();
await page.getByText("This closes the 0 connections of the stage").waitFor();
await write(page, "Type dev to confirm", "prod");
await page.getByText("Nothing was removed").waitFor();
await page.route("**/RemoveStage", (route) => route.fetch().then(() => route.abort()), { times: 1 });
await write(page, "Type dev to confirm", "dev");
await page.getByText("Your request may have taken effect.").waitFor();
await write(page, "Type dev to confirm", "dev");
await page.getByText("The stage dev is removed.").waitFor();
await stage(page, "prod").waitFor();
assert.equal(await page.getByRole("navigation", { name: "Stages" }).getByRole("link").count(), 1);

// The operator narrows the grant, so that the node can no longer serve the stage.
const config = await readFile(configFile, "utf8");
await writeFile(configFile, config.replace(/"backends":\[.*?"\]/, '"backends":[]'));
await follow(page, "APIs");
await reloadUntil(page, page.getByRole("region", { name: "chat / prod is not served" }).getByText(/Node 0: .*backends/));
await follow(page, "chat / prod");
await button(page, "Remove").click();
await page.getByText("This is the last stage").waitFor();
await write(page, "Type prod to confirm", "prod");
await page.getByText("The API chat is removed.").waitFor();
await page.getByRole("row", { name: "dev / dev" }).waitFor();
assert.equal(await page.getByRole("row", { name: "chat" }).count(), 0);

// The node has no traffic for a stage that it does not serve.
await end((problem) => /status of 404|ERR_FAILED/.test(problem));
