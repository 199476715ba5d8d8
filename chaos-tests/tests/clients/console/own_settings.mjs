// The variables and limits that are set on a stage survive promotions and the edits of others.
import assert from "node:assert/strict";

import { end, write } from "../browser.mjs";
import { button, differences, review } from "./deploying.mjs";
import { BACKEND, accept, beginPromotion, check, deploy, deployFile, edit, mockApi, served, setVariable, signIn } from "./editing.mjs";

const prod = async () => (await served("prod")).stages.prod;
const settings = (variables, rate) => ({
  clients: ["plain"],
  stage_variables: variables,
  default_route_settings: { throttling_rate_limit: rate, throttling_burst_limit: 200 },
});
const deployBoth = () => deployFile(mockApi({ dev: settings({ env: "dev" }, 10), prod: settings({ env: "prod" }, 100) }), "dev", "prod");

async function throttle(page, rate) {
  await page.getByLabel("Throttling rate").fill(String(rate));
  await page.getByLabel("Throttling burst").fill("200");
}

/** Lets the backend's URL depend on a new variable of the draft's stage. */
async function useVariable(page, name) {
  await page.getByLabel("Integration type").selectOption("HTTP_EVENT");
  await page.getByLabel("Endpoint URL").fill(`${BACKEND}/\${stageVariables.${name}}`);
  await setVariable(page, name, "dev");
}

await check("the first promotion gives its target the variable that the API needs", async (page) => {
  await button(page, "Add $default").click();
  await useVariable(page, "env");
  await deploy(page);
  await beginPromotion(page, "dev", "prod");
  await page.getByText("the new stage prod gets the settings of dev").waitFor();
  await accept(page, "Promote");
  assert.deepEqual((await prod()).stage_variables, { env: "dev" });
});

await check("a later promotion brings a route, and nothing else", async (page) => {
  await page.getByLabel("Integration type").selectOption("Mock");
  await deploy(page);
  await beginPromotion(page, "dev", "prod");
  await accept(page, "Promote");
  await edit(page, "prod");
  await setVariable(page, "env", "prod");
  await throttle(page, 100);
  await deploy(page);
  await edit(page, "dev");
  await write(page, "Route key", "news");
  await deploy(page);
  await beginPromotion(page, "dev", "prod");
  await page.getByText("Checked by").waitFor();
  assert.deepEqual(await differences(page), ["routes.news"]);
  await accept(page, "Promote");
  assert.deepEqual(await prod(), settings({ env: "prod" }, 100));
});

await check("a draft that began at another stage gets the changes of others to its target", async (ann) => {
  await deployBoth();
  const bob = await signIn("#edit?api=chat&stage=dev");
  await bob.getByLabel("Stage name").fill("prod");
  await throttle(bob, 50);
  await ann.bringToFront();
  await edit(ann, "prod");
  await setVariable(ann, "env", "ann");
  await deploy(ann);
  await bob.bringToFront();
  await button(bob, "Review and deploy").click();
  await bob.getByText("Nothing was deployed").waitFor();
  await review(bob);
  assert.deepEqual(await differences(bob), ["stages.prod.default_route_settings.throttling_rate_limit"]);
  await accept(bob, "Deploy");
  assert.deepEqual(await prod(), settings({ env: "ann" }, 50));
});

await check("if the target lacks a new variable, the dialog shows a way that works", async (page) => {
  await deployBoth();
  await edit(page, "dev");
  await useVariable(page, "path");
  await deploy(page);
  await beginPromotion(page, "dev", "prod");
  await page.getByRole("dialog").getByText(/settings of prod: it has no variable path\. Choose Edit/).waitFor();
  await edit(page, "dev");
  await page.getByLabel("Stage name").fill("prod");
  await setVariable(page, "path", "prod");
  await deploy(page);
  assert.deepEqual(await prod(), settings({ env: "prod", path: "prod" }, 100));
});

await end((problem) => /status of 40[0139]/.test(problem));
