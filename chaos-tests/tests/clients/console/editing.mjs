// A team that may deploy every API, in tabs and at the command line. `editing.rs` starts its node.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { promisify } from "node:util";

import { attempt, open, values, write } from "../browser.mjs";
import { button, review } from "./deploying.mjs";

const [binary, address] = values;
export const value = values[2];
export const BACKEND = "http://127.0.0.1:1";

/** Returns the command's output. Throws if it fails. */
export async function posthorn(...words) {
  const env = { ...process.env, POSTHORN_TOKEN: "team" };
  return (await promisify(execFile)(binary, [...words, "--api", address], { env })).stdout;
}

/** Deploys a file of the API `chat`, and returns the number of the deployment. */
export async function deployFile(api, ...stages) {
  const folder = await mkdtemp(`${tmpdir()}/posthorn-`);
  await writeFile(`${folder}/api.json`, JSON.stringify({ apis: { chat: api } }));
  const deployed = posthorn("deploy", `${folder}/api.json`, "--json", ...stages.flatMap((name) => ["--stage", name]));
  return JSON.parse(await deployed.finally(() => rm(folder, { recursive: true }))).deployment;
}

/** What a stage of `chat` serves. */
export const served = async (name) => JSON.parse(await posthorn("apis", "get", `chat/${name}`, "--json")).apis.chat;

export async function signIn(hash) {
  const page = await open(`/${hash}`);
  await write(page, "Token", "team");
  return page;
}

/** Runs one check in a new tab, which shows the form for a new API. Then removes the API `chat`. */
export async function check(name, body) {
  const page = await signIn("#edit");
  await page.getByLabel("API name").fill("chat");
  await attempt(name, () => body(page));
  for (const tab of page.context().pages()) {
    await tab.unrouteAll({ behavior: "ignoreErrors" });
    await tab.close();
  }
  const isAbsent = (error) => assert.match(error.stderr, /has no deployment/);
  for (const stage of ["dev", "prod"]) await posthorn("apis", "remove", `chat/${stage}`).catch(isAbsent);
}

/** An API with these stages, whose backend is a mock. */
export const mockApi = (stages = { dev: { clients: ["plain"] } }) => ({
  routes: { $default: { target: "integrations/backend" } },
  integrations: { backend: { integration_type: "MOCK" } },
  stages,
});

/** Shows a view afresh, also if it is the current one. */
export const go = (page, hash) =>
  page.evaluate((hash) => {
    history.replaceState(null, "", hash);
    dispatchEvent(new Event("hashchange"));
  }, hash);

export const edit = (page, name) => go(page, `#edit?api=chat&stage=${name}`);

export async function setVariable(page, name, text) {
  await page.getByLabel("Stage variable").waitFor();
  const entry = page.getByRole("group", { name: `Variable ${name}`, exact: true });
  if (await entry.isHidden()) await write(page, "Stage variable", name);
  await entry.getByLabel("Value").fill(text);
}

/** Confirms the open review, and returns the number of the deployment. */
export async function accept(page, action) {
  await button(page.getByRole("dialog"), action).click();
  return Number((await page.getByText(/^Deployment \d+ is live/).textContent()).match(/\d+/)[0]);
}

export async function deploy(page) {
  await review(page);
  return accept(page, "Deploy");
}

/** Opens the dialog of a promotion, and asks for its review. */
export async function beginPromotion(page, from, to) {
  await go(page, `#api?id=chat&stage=${from}`);
  await button(page, "Promote").click();
  await write(page, "Target stage", to);
}
