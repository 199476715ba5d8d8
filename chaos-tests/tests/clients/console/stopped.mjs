// Node 2 was drained, and node 1 has crashed.
import assert from "node:assert/strict";

import { check, finish, visit } from "./chat.mjs";

await check("a drained node differs from one that has crashed", async (page) => {
  await visit("#cluster");
  await page.getByRole("region", { name: "Node 2" }).getByText("shut down", { exact: true }).waitFor();
  await page.getByRole("region", { name: "Node 1" }).getByText("unreachable", { exact: true }).waitFor();
  assert.equal(await page.getByText("rejected this node").count(), 0);
  await page.getByText(/may be too low.*Node 1 dropped out at/).waitFor();
});

for (const address of ["#failures", "#api?id=chat&stage=prod"]) {
  await check(`the failures at ${address} name the nodes that they lack`, async (page) => {
    await visit(address);
    await page.getByText(/^Earlier failures may be missing.*Node 2 was shut down/).waitFor();
    assert.deepEqual(await page.getByText("Its failures are missing").allTextContents(), ["Node 1 does not respond. Its failures are missing."]);
  });
}

await finish();
