// Creates an API that sends its messages to the queue `jobs`, with only the fields of the form.
import assert from "node:assert/strict";

import { end, fitsOnPhone, follow, open, values, write } from "../browser.mjs";
import { button, confirm, differences, editText, review, stage } from "./deploying.mjs";

const [region] = values;
const page = await open("");
await follow(page, "Create API");
await page.getByLabel("API name").fill("orders");
await button(page, "Add $connect").click();
await write(page, "Route key", "order");
await page.getByLabel("Two-way").check();
await page.getByLabel("Integration type").selectOption("SQS queue");
await page.getByLabel("Queue ARN or URL").fill(`arn:aws:sqs:${region}:123456789012:jobs`);
// The settings of a new API's stage follow its name.
await page.getByLabel("Stage name").fill("prod");
await write(page, "Stage variable", "colour");
await page.getByRole("group", { name: "Variable colour" }).getByLabel("Value").and(page.locator(":focus")).fill("green");
await page.getByLabel("Throttling rate").fill("2.5");
await page.getByLabel("Throttling burst").fill("10");
await page.getByLabel("Stage name").fill("dev");
await editText(page, (text) => text.replace('"integration_type"', '"timeout_in_millis": 20000, $&'));
await fitsOnPhone(page);
await review(page);
await confirm(page, "Deploy", 1, "dev");
await page.getByRole("row", { name: `order backend AWS arn:aws:apigateway:${region}:sqs:path/123456789012/jobs` }).waitFor();

// The form shows what is deployed, and changes only what the user changes.
await follow(page, "Edit");
const shown = ["Integration type", "Value", "Throttling rate", "Throttling burst"].map((label) => page.getByLabel(label, { exact: true }).inputValue());
assert.deepEqual(await Promise.all(shown), ["SQS", "green", "2.5", "10"]);
for (const type of ["AWS_PROXY", "SQS"]) await page.getByLabel("Integration type").selectOption(type);
await page.getByLabel("Queue ARN or URL").fill(`https://sqs.${region}.amazonaws.com/123456789012/jobs`);
await page.getByLabel("Require an API key").check();
await button(page.getByRole("group", { name: "Variable colour" }), "Remove").click();
await review(page);
assert.match((await differences(page)).join(" "), /^routes\.\$connect\.api_key_required stages\.dev\.stage_variables\S*$/);
await confirm(page, "Deploy", 2, "dev");
await stage(page, "dev").getByText("API key", { exact: true }).waitFor();

await end();
