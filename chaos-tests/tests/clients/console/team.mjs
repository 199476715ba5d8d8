// A team that may only deploy `chat` corrects errors, deploys, promotes and rolls back. Others can only read.
import assert from "node:assert/strict";

import { end, fitsOnPhone, follow, open, values, write } from "../browser.mjs";
import { button, confirm, differences, download, editText, faultOf, review, show, stage } from "./deploying.mjs";

const MARKUP = "<u>text</u>";
const [granted, forbidden] = values;
const page = await open("/");
const staysText = async () => assert.equal(await page.locator("u").count(), 0);

async function isRejected(label, rule) {
  await button(page, "Review and deploy").click();
  assert.match(await faultOf(page, label), rule);
  assert.equal(await page.locator(":focus").getAttribute("aria-invalid"), "true");
  await staysText();
}

/** Returns the keys of the differences. */
async function promote(number, to = "prod") {
  await button(await show(page, "dev"), "Promote").click();
  await page.getByLabel("Target stage").and(page.locator(":focus")).waitFor();
  await page.keyboard.type(to);
  await page.keyboard.press("Enter");
  await page.getByText("Checked by 1 node.").waitFor();
  const keys = await differences(page);
  await confirm(page, "Promote", number, to);
  return keys;
}

async function replyOf(name) {
  const url = await (await show(page, name)).getByText(/^ws:/).textContent();
  return page.evaluate((url) => new Promise((resolve) => {
    const socket = new WebSocket(url);
    socket.onopen = () => socket.send("hello");
    socket.onmessage = ({ data }) => resolve(data);
    socket.onerror = () => resolve("rejected");
  }), url);
}

const edit = async (name) => (await show(page, name)).getByRole("link", { name: "Edit" }).click();

// The grant exists, and has no deployment yet.
await write(page, "Token", "reader");
await page.getByText("Granted, but not deployed: chat.").waitFor();
await follow(page, "Failures");
await page.locator("summary", { hasText: /^deploymentThe API had a grant, but no deployment/ }).waitFor();
await follow(page, "APIs");
await follow(page, "Create API");
await page.getByText("ask for the permission chat/*/deploy").waitFor();
await follow(page, "APIs");
await button(page, "Sign out").click();

await write(page, "Token", "team");
await page.getByRole("link", { name: "Create API" }).click();
await isRejected("API name", /1 to 128/);
await page.getByLabel("API name").fill("shop");
await isRejected("API name", /deploy/);
await page.getByLabel("API name").fill("chat");
for (const key of ["$default", MARKUP, "__proto__"]) await write(page, "Route key", key);
await page.getByLabel("Endpoint URL").fill(`${forbidden}/events`);
await isRejected("Endpoint URL", /backends/);
await fitsOnPhone(page);
await page.getByLabel("Endpoint URL").fill(`${granted}/events?key=a-secret`);
await page.getByLabel("Route selection expression").fill("${request.body");
await isRejected("Route selection expression", /./);
await page.getByLabel("Route selection expression").fill("$request.body.type");
await write(page, "Another integration", "reply");
await page.getByRole("group", { name: "Integration reply" }).getByLabel("Integration type").selectOption("Mock");
await page.getByRole("group", { name: "Route $default" }).getByLabel("Integration").selectOption("reply");
await page.getByRole("group", { name: "Route $default" }).getByLabel("Two-way").check();

// A reload keeps the draft, even while its text is invalid.
await editText(page, (text) => text.replace('"echo": true', `"body": "${MARKUP} 1"`).replace("{", '{ "modles": oops,'));
await page.reload();
await isRejected("Settings as JSON", /invalid JSON/);
assert(await page.getByLabel("API name").isDisabled());
await editText(page, (text) => text.replace("oops", '{ "Id": { "schema": { "maximum": 9223372036854775807 } } }'));
await isRejected("Settings as JSON", /modles/);
await editText(page, (text) => text.replace("modles", "models").replace("{", `{ "description": "${"x".repeat(270_000)}",`));
await isRejected("Settings as JSON", /256 KiB|262144/);
await editText(page, (text) => text.replace(/x{1000,}/, MARKUP));

// A key that is only typed counts, too.
await page.getByLabel("Route key").fill("mayJoin");
await button(page, "Add $disconnect").click();
await review(page);
await page.getByRole("dialog").getByText(/^Warning: routes\.mayJoin/).waitFor();
await staysText();
await page.getByLabel("Note").fill(MARKUP);
await confirm(page, "Deploy", 1, "dev");
await page.getByRole("row", { name: `team ${MARKUP}` }).waitFor();
await page.getByRole("row", { name: `${MARKUP} backend HTTP_EVENT` }).waitFor();
await staysText();
await promote(2);

await edit("prod");
await editText(page, (text) => text.replace('"prod": {', '"prod": { "connections_max": 77,'));
await review(page);
await confirm(page, "Deploy", 3, "prod");
await edit("dev");
await editText(page, (text) => text.replace(`${MARKUP} 1`, "second").replace('"dev": {', '"dev": { "stage_variables": { "a": "b" },'));
// Looking at another choice loses nothing.
for (const type of ["MOCK", "SQS", "HTTP", "HTTP_EVENT"]) await page.getByLabel("Integration type").first().selectOption(type);
await review(page);
assert.deepEqual(await differences(page), ["integrations.reply.mock_response.body", "stages.dev.stage_variables"]);
await confirm(page, "Deploy", 4, "dev");
assert.deepEqual([await replyOf("dev"), await replyOf("prod")], ["second", `${MARKUP} 1`]);
assert.deepEqual(await promote(5), ["integrations.reply.mock_response.body"]);
assert.equal(await replyOf("prod"), "second");
const promoted = await download(page, "prod");
for (const kept of ["key=a-secret", "9223372036854775807", '"__proto__"', '"connections_max": 77']) assert(promoted.includes(kept), kept);
await button(stage(page, "prod"), "Roll back").first().click();
await confirm(page, "Roll back", 3, "prod");
assert.equal(await replyOf("prod"), `${MARKUP} 1`);

// A rollback that removes the authorizer needs a second confirmation.
await edit("dev");
await page.getByLabel("Authorization").selectOption("JWT");
await isRejected("Issuer", /./);
await page.getByLabel("Issuer").fill("https://issuer.test");
await page.getByLabel("Audience").fill("chat, app");
await page.getByLabel("JWKS URL").fill(`${forbidden}/keys`);
await isRejected("JWKS URL", /backends/);
await page.getByLabel("JWKS URL").fill(`${granted}/keys`);
await review(page);
await confirm(page, "Deploy", 6, "dev");
await button(stage(page, "dev"), "Roll back").first().click();
await button(page.getByRole("dialog"), "Roll back").click();
await page.getByLabel("Roll back anyway").and(page.locator(":focus")).check();
assert.equal(await replyOf("dev"), "rejected");
await fitsOnPhone(page);
await confirm(page, "Roll back", 4, "dev");
assert.equal(await replyOf("dev"), "second");
// No document lists this stage.
await promote(7, "test");
assert.equal(await replyOf("test"), "second");
await fitsOnPhone(page);

// With another stage's name, the fields show and keep that stage's settings.
await edit("dev");
await page.getByLabel("Stage name").fill("prod");
assert.equal(await page.getByRole("group", { name: "Variable a" }).count(), 0);
await page.getByLabel("Throttling rate").fill("5");
await page.getByLabel("Throttling burst").fill("many");
await isRejected("Throttling burst", /./);
await page.getByLabel("Throttling burst").fill("10");
await review(page);
assert.deepEqual((await differences(page)).filter((key) => key.startsWith("stages") && !key.includes("default_route_settings")), []);
await confirm(page, "Deploy", 8, "prod");
const { connections_max: limit, default_route_settings: throttle } = JSON.parse(await download(page, "prod")).apis.chat.stages.prod;
assert.deepEqual([limit, throttle], [77, { throttling_burst_limit: 10, throttling_rate_limit: 5 }]);

await edit("dev");
await write(page, "Route key", "unfinished");
await follow(page, "APIs");
await follow(page, "chat / dev");
await page.getByRole("link", { name: "Continue draft" }).waitFor();
assert(await page.locator("#problem").isHidden());

await button(page, "Sign out").click();
assert.equal(await page.evaluate(() => sessionStorage.length), 0);
await write(page, "Token", "reader");
await stage(page, "dev").getByText("Definition", { exact: true }).waitFor();
await page.getByText("Changing this API needs the permission chat/*/deploy.").waitFor();
// Any reader may choose the period of the charts.
assert.deepEqual([...new Set(await page.locator("#view button:not(.periods *)").allTextContents())], ["Copy"]);
assert(!(await page.content()).includes("a-secret"));
await page.goto(page.url().replace(/#.*/, "#edit?api=chat&stage=dev"));
await page.getByText("Your token lacks the permission deploy").waitFor();
await fitsOnPhone(page);
await page.goto(page.url().replace(/#.*/, "#definition?id=dev"));
await page.getByText(/read-only here.*\.yaml/).waitFor();
await page.getByText('"integration_type"').waitFor();
await fitsOnPhone(page);

await end((problem) => /status of 40[013]|WebSocket connection to .* failed/.test(problem));
