// Opens pages of the console in Chromium, and remembers their errors and the hosts that they call.
import assert from "node:assert/strict";
import { createRequire } from "node:module";

const { chromium } = createRequire(`${process.env.NODE_PATH}/`)("playwright-core");
// `pictures` is a folder, or empty.
const [executablePath, url, pictures, ...others] = process.argv.slice(2);
// An emulated GPU and the resolution of the pictures would take most of a test's CPU time.
const browser = await chromium.launch({ executablePath, args: ["--no-sandbox", "--disable-gpu"] });
const context = await browser.newContext({ viewport: { width: 1280, height: 760 }, deviceScaleFactor: pictures ? 2 : 1 });
const problems = [];
const requests = [];
let hasFailed = false;

/** What the test passes to the script. */
export const values = others;

export async function open(path) {
  const page = await context.newPage();
  page.on("pageerror", ({ message }) => problems.push(message));
  page.on("console", (message) => message.type() === "error" && problems.push(message.text()));
  page.on("request", (request) => requests.push(request.url()));
  page.on("dialog", (dialog) => dialog.accept());
  await page.goto(`${url}/console${path}`);
  return page;
}

export async function picture(page, name, height = 760) {
  await page.evaluate(() => scrollTo(0, 0));
  if (pictures) await page.screenshot({ path: `${pictures}/${name}.png`, fullPage: true, clip: { x: 0, y: 0, width: 1280, height } });
}

/** Follows a link to a view. The old view stays for a moment after the click, and may have the same fields. */
export async function follow(page, name) {
  const old = await page.locator("#view > *").first().elementHandle();
  await page.getByRole("link", { name, exact: true }).click();
  await old.waitForElementState("hidden");
}

/** Pages ask for new counts only every ten seconds. */
export async function reloadUntil(page, locator) {
  while (!(await locator.waitFor({ timeout: 2000 }).then(() => true, () => false))) await page.reload();
}

/** Fills a field, and submits its form. */
export async function write(page, label, text) {
  const field = page.locator("input").and(page.getByLabel(label));
  await field.fill(text);
  await field.press("Enter");
}

/** Confirms the open dialog. */
export const confirm = (page, action) => page.getByRole("dialog").getByRole("button", { name: action, exact: true }).click();

/** With a name, also takes a picture. */
export async function fitsOnPhone(page, name) {
  await page.setViewportSize({ width: 390, height: 844 });
  const isCut = await page.evaluate(() => [...document.querySelectorAll("html, .table, dialog")].some((own) => own.scrollWidth > own.clientWidth));
  assert(!isCut, "the page or a table is wider than a phone");
  if (pictures && name) await page.screenshot({ path: `${pictures}/${name}.png`, clip: { x: 0, y: 0, width: 390, height: 620 } });
  await page.setViewportSize({ width: 1280, height: 760 });
}

/** Runs one check of a script. If it fails, the others still run, and `end` fails. */
export async function attempt(name, body) {
  await body().catch((error) => {
    console.error(`${name}: ${error.stack}\n`);
    hasFailed = true;
  });
}

/** Returns the URLs of all requests. `isExpected` says which errors the pages may have. */
export async function end(isExpected = () => false) {
  if (hasFailed) process.exit(1);
  assert.deepEqual(problems.filter((problem) => !isExpected(problem)), []);
  const hosts = new Set(requests.map((request) => new URL(request).host));
  assert.deepEqual([...hosts], [new URL(url).host], "the page loads nothing from other hosts");
  await browser.close();
  console.log("ok");
  return requests;
}
