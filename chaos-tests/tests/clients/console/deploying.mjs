// What the tests of the editor share.
import { readFile } from "node:fs/promises";

export const button = (parent, name) => parent.getByRole("button", { name, exact: true });
export const stage = (page, name) => page.getByRole("region", { name: `Stage ${name}` });
export const differences = (page) => page.locator(".differences li > span").allTextContents();

/** Opens a stage of the API that is shown. */
export async function show(page, name) {
  if (await stage(page, name).isHidden()) await page.getByRole("navigation", { name: "Stages" }).getByRole("link", { name }).click();
  await stage(page, name).waitFor();
  return stage(page, name);
}

export async function review(page) {
  await button(page, "Review and deploy").click();
  await page.getByRole("dialog").waitFor();
}

/** Confirms the open review, and waits for the page of the API. */
export async function confirm(page, action, number, name) {
  await button(page.getByRole("dialog"), action).click();
  await page.getByText(`Deployment ${number} is live in ${name} at`).waitFor();
  await stage(page, name).waitFor();
}

/** The document of a stage's current deployment. */
export async function download(page, name) {
  const [file] = await Promise.all([page.waitForEvent("download"), button(stage(page, name), "Download").first().click()]);
  return readFile(await file.path(), "utf8");
}

/** Waits for the error of a field, and returns its text. */
export async function faultOf(page, label) {
  const id = await page.getByLabel(label, { exact: true }).and(page.locator("[aria-invalid]")).getAttribute("aria-describedby");
  return page.locator(`#${id}`).textContent();
}

/** Changes the settings as text. */
export async function editText(page, change) {
  const text = page.getByLabel("Settings as JSON");
  const value = await text.inputValue();
  if (await text.isHidden()) await page.getByText("All settings", { exact: true }).click();
  await text.fill(change(value));
}
