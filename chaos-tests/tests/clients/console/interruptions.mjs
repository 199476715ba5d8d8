// The page tells the truth after a response was slow or lost, and after an API was removed.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { end, follow, write } from "../browser.mjs";
import { button, review } from "./deploying.mjs";
import { accept, check, deploy, deployFile, edit, go, mockApi, posthorn } from "./editing.mjs";

const link = (page, name) => page.getByRole("link", { name, exact: true });

async function reviewMock(page) {
  await page.getByLabel("Integration type").selectOption("Mock");
  await button(page, "Add $default").click();
  await review(page);
}

async function createWithLostResponse(page) {
  await reviewMock(page);
  await page.route("**/Deploy", (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await button(page, "Deploy").click();
  await page.getByRole("dialog").getByText("may have taken effect").waitFor();
  await button(page, "Cancel").click();
}

await check("a deployment whose response was lost is found", async (page) => {
  await createWithLostResponse(page);
  await button(page, "Review and deploy").click();
  await page.getByText("Your earlier attempt has succeeded: dev has deployment 1.").waitFor();
});

await check("the user may go on editing after a lost response", async (page) => {
  await createWithLostResponse(page);
  await write(page, "Route key", "more");
  assert.equal(await deploy(page), 2);
});

await check("a new stage can be tried, although its node is slow to list it", async (page) => {
  await reviewMock(page);
  await page.route("**/endpoints", (route) => sleep(2500).then(() => route.continue()));
  await accept(page, "Deploy");
  await link(page, "Try it").waitFor();
});

await check("the test client knows that its user has disconnected", async (page) => {
  await reviewMock(page);
  await accept(page, "Deploy");
  await follow(page, "Try it");
  await button(page, "Connect").click();
  await page.getByText("connected", { exact: true }).waitFor();
  await button(page, "Disconnect").click();
  assert.match(await page.locator("ol.log li", { hasText: "closed" }).textContent(), /closedby you$/);
});

await check("the test client says that the stage in its address does not exist", async (page) => {
  await go(page, "#client?api=chat&stage=dev");
  await page.getByText("This node does not serve the stage chat / dev.").waitFor();
});

await check("a draft ends with its API", async (page) => {
  await deployFile(mockApi(), "dev");
  await edit(page, "dev");
  await write(page, "Route key", "unfinished");
  await posthorn("apis", "remove", "chat/dev");
  await deployFile(mockApi(), "dev");
  await go(page, "#api?id=chat&stage=dev");
  const offer = link(page, /^(Edit|Continue draft)$/);
  assert.equal(await offer.textContent(), "Edit");
  await offer.click();
  await page.getByRole("group", { name: "Route $default" }).waitFor();
  assert(await page.getByRole("group", { name: "Route unfinished" }).isHidden());
});

await end((problem) => /status of 40[134]|ERR_FAILED/.test(problem));
