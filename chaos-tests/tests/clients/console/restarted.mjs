// The stage had six connections. Five ended with the drain of node 2 and the crash of node 1, which both run again.
import assert from "node:assert/strict";

import { fitsOnPhone } from "../browser.mjs";
import { check, finish, visit } from "./chat.mjs";

const EVENTS = [/Node 2 was shut down at/, /Node 1 dropped out at/, /Node 1 started at/, /Node 2 started at/];

await check("the charts of a stage show the drop, and claim nothing about the ends", async (page) => {
  await visit("#api?id=chat&stage=prod");
  const chart = (name) => page.getByRole("figure", { name, exact: true });
  await chart("Connections").waitFor();
  const values = (await chart("Connections").locator("rect title").allTextContents()).map((text) => text.match(/open: (\d+)/)[1]);
  assert.match(values.join(), /6,.*1$/);
  await chart("Why connections end").getByText("Unknown for the shaded period.").waitFor();
  const note = await page.getByText("Values in the shaded period may be too low").textContent();
  for (const event of EVENTS) assert.match(note, event);
  assert.equal(await page.locator("rect.partial").count(), 6);
  await fitsOnPhone(page);
});

await check("the chart of the cluster has the same marks", async (page) => {
  await visit("#cluster");
  await page.locator("rect.partial").waitFor();
  const marks = (await page.locator(".mark.node title").allTextContents()).join();
  for (const event of EVENTS) assert.match(marks, event);
});

for (const address of ["#failures", "#api?id=chat&stage=prod"]) {
  await check(`the failures at ${address} are marked as partial`, async (page) => {
    await visit(address);
    const note = await page.getByText("Earlier failures may be missing").textContent();
    for (const event of [/Node 1 started/, /Node 2 started/]) assert.match(note, event);
    await page.getByText("No failure is known.").waitFor();
  });
}

await finish();
