// Two people change the same API at the same time.
import assert from "node:assert/strict";

import { end, fitsOnPhone, follow, open, write } from "../browser.mjs";
import { button, confirm, differences, download, faultOf, review, stage } from "./deploying.mjs";

const ann = await open("/#edit");
const bob = await open("/#edit");
for (const page of [ann, bob]) {
  await write(page, "Token", "team");
  await page.getByLabel("API name").fill("chat");
  await page.getByLabel("Integration type").selectOption("Mock");
  await button(page, "Add $default").click();
  await review(page);
}
await confirm(ann, "Deploy", 1, "dev");
await button(bob, "Deploy").click();
assert.match(await faultOf(bob, "API name"), /already exists/);
await button(bob, "Discard draft").click();
await bob.getByRole("link", { name: "chat / dev" }).click();

// Ann deploys while Bob reviews.
for (const [name, page] of Object.entries({ ann, bob })) {
  await page.getByRole("link", { name: "Edit", exact: true }).click();
  await write(page, "Route key", name);
  await page.getByLabel("Route selection expression").fill(`$request.body.${name}`);
  await review(page);
}
await confirm(ann, "Deploy", 2, "dev");
await button(bob, "Deploy").click();
await bob.getByText("now has deployment 2, by team").waitFor();
await bob.getByText("You both changed route_selection_expression.").waitFor();
await fitsOnPhone(bob);

// A reload does not make Bob's draft look current.
await follow(ann, "Edit");
await button(ann.getByRole("group", { name: "Route $default" }), "Remove").click();
await review(ann);
await confirm(ann, "Deploy", 3, "dev");
await bob.reload();
await button(bob, "Review and deploy").click();
await bob.getByText("now has deployment 3").waitFor();
await review(bob);
assert.deepEqual((await differences(bob)).map((key) => key.replace(".target", "")).sort(), ["route_selection_expression", "routes.bob"]);

// The answer is lost, and Bob tries again.
await bob.route("**/Deploy", (route) => route.fetch().then(() => route.abort()), { times: 1 });
await button(bob, "Deploy").click();
await bob.getByRole("dialog").getByText("This node does not respond.").waitFor();
await confirm(bob, "Deploy", 4, "dev");
assert.equal(await button(stage(bob, "dev"), "Download").count(), 4);
await ann.getByRole("cell", { name: "4 current" }).waitFor();
assert(await ann.getByText("Deployment 3 is live").isHidden());
assert.deepEqual(Object.keys(JSON.parse(await download(ann, "dev")).apis.chat.routes).sort(), ["ann", "bob"]);

await button(ann, "Roll back").first().click();
await ann.getByRole("dialog").waitFor();
await button(bob, "Roll back").last().click();
await confirm(bob, "Roll back", 1, "dev");
await button(ann.getByRole("dialog"), "Roll back").click();
await ann.getByText("someone else has just changed this API").waitFor();
await ann.getByRole("cell", { name: "1 current" }).waitFor();

await end((problem) => /status of 40[139]|ERR_FAILED/.test(problem));
