// Each mistake in a form is explained at its field, without the keys of a file.
import assert from "node:assert/strict";

import { end, write } from "../browser.mjs";
import { button, editText, faultOf, review } from "./deploying.mjs";
import { BACKEND, accept, beginPromotion, check, deploy, deployFile, edit, mockApi, served } from "./editing.mjs";

const field = (page, label) => page.getByLabel(label, { exact: true });
const complaintOf = (locator) => locator.evaluate((input) => input.validationMessage);
const chooseMock = (page) => field(page, "Integration type").selectOption("Mock");

/** Expects an error at the field, and then corrects it. */
async function isRejected(page, label, fault, correction) {
  await button(page, "Review and deploy").click();
  assert.equal(await faultOf(page, label), fault);
  if (correction !== undefined) await field(page, label).fill(correction);
}

await check("the name of an API from a file is taken", async (page) => {
  await field(page, "API name").fill("dev");
  await chooseMock(page);
  await isRejected(page, "API name", "a configuration file already defines this API: choose another name");
});

await check("mistakes in an integration and a stage", async (page) => {
  await field(page, "Integration type").selectOption("HTTP");
  await isRejected(page, "Endpoint URL", "is required", `${BACKEND}/\${stageVariables.env}`);
  await isRejected(page, "Endpoint URL", "the stage has no variable env: add it under Stage", BACKEND);
  await field(page, "Throttling rate").fill("fast");
  await isRejected(page, "Throttling rate", "must be a number", "5");
  await isRejected(page, "Throttling rate", "also needs a throttling burst", "");
  await field(page, "Stage variable").fill("my name");
  await button(page, "Review and deploy").click();
  assert.notEqual(await complaintOf(page.locator("input:focus")), "");
  await field(page, "Stage variable").fill("");
  await editText(page, (text) => text.replace('"dev": {', '"prod": {}, $&'));
  await isRejected(page, "Settings as JSON", "stages.prod: remove it, because this draft changes only dev");
  await editText(page, (text) => text.replace('"prod": {}, ', ""));
  await review(page);
});

await check("the fields of a JWT authorizer are required", async (page) => {
  await chooseMock(page);
  await field(page, "Authorization").selectOption("JWT");
  await page.getByText(/^Required\./).waitFor();
  await isRejected(page, "Issuer", "is required", "https://issuer.test");
  await isRejected(page, "Audience", "is required", "chat");
  await isRejected(page, "JWKS URL", "is required");
});

await check("an authorizer that was only looked at leaves nothing behind", async (page) => {
  for (const kind of ["JWT", "None"]) await field(page, "Authorization").selectOption(kind);
  assert.doesNotMatch(await field(page, "Settings as JSON").inputValue(), /connect|authoriz/);
});

await check("an API without routes gets a warning", async (page) => {
  await chooseMock(page);
  await review(page);
  assert.match(await page.getByRole("dialog").textContent(), /Warning: this API has no routes/);
});

await check("a note that is too long says by how many characters", async (page) => {
  await chooseMock(page);
  await review(page);
  await page.getByLabel("Note").fill("я".repeat(140));
  assert.equal(await complaintOf(page.getByLabel("Note")), "The note is 12 characters too long.");
  await page.getByLabel("Note").fill("я".repeat(128));
  await accept(page, "Deploy");
});

for (const [target, fault] of [["my stage", "Enter 1 to 128 letters"], ["dev", "Enter another stage than dev."]]) {
  await check(`the dialog of a promotion rejects the target "${target}"`, async (page) => {
    await deployFile(mockApi(), "dev");
    await beginPromotion(page, "dev", target);
    await page.getByRole("dialog").getByText(fault).waitFor();
  });
}

await check("a route can lose its integration, and $connect its authorizer", async (page) => {
  const remove = (name) => button(page.getByRole("group", { name }), "Remove").click();
  await deployFile({ ...mockApi(), routes: {} }, "dev");
  await edit(page, "dev");
  await write(page, "Route key", "send");
  await remove("Integration backend");
  await isRejected(page, "Integration", "this integration does not exist: choose another");
  await remove("Route send");
  await field(page, "Authorization").selectOption("Lambda");
  await isRejected(page, "Authorizer function", "is required", "handler");
  await remove("Route $connect");
  await button(page, "Add $connect").click();
  await deploy(page);
  assert.deepEqual((await served("dev")).routes, { $connect: { authorization_type: "NONE" } });
});

await end((problem) => /status of 40[013]/.test(problem));
