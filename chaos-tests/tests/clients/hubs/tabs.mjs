// Opens the documented list in tabs of a browser. Ends with an error if anything is not as expected.
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const { chromium } = createRequire(`${process.env.NODE_PATH}/`)("playwright-core");
const [executablePath, url] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath, args: ["--no-sandbox"] });

async function open(context, user) {
  const page = await context.newPage();
  page.on("pageerror", (error) => console.error(error));
  page.on("console", (message) => console.error(message.text()));
  await page.goto(`${url}/?user=${user}`);
  page.expect = (id, lines) => page.waitForFunction(([id, lines]) => {
    const shown = [...document.querySelectorAll(`#${id} li`)].map(({ textContent }) => textContent);
    return shown.join() === lines.join();
  }, [id, lines], { polling: 50 });
  page.write = async (form, text) => {
    await page.fill(`form[name=${form}] input`, text);
    await page.press(`form[name=${form}] input`, "Enter");
  };
  return page;
}

const anns = await browser.newContext();
const phone = await open(anns, "ann");
await phone.expect("online", ["ann"]);
await phone.write("add", "milk");
await phone.expect("items", ["milk"]);
const laptop = await open(anns, "ann");
await laptop.expect("items", ["milk"]);
const ben = await open(await browser.newContext(), "ben");
for (const page of [phone, laptop, ben]) await page.expect("online", ["ann", "ben"]);
await ben.write("add", "bread");
for (const page of [phone, laptop, ben]) await page.expect("items", ["milk", "bread"]);
await ben.write("greet", "ann");
for (const page of [phone, laptop]) await page.expect("notices", ["ben greets you"]);

// After each "ready", the node of the tabs fails, and a line names the failure.
const [failures, items] = [createInterface({ input: process.stdin })[Symbol.asyncIterator](), ["milk", "bread"]];
while (items.length < 4) {
  console.log("ready");
  items.push((await failures.next()).value);
  await ben.write("add", items.at(-1));
  for (const page of [phone, laptop, ben]) await page.expect("items", items);
}
await ben.goto("about:blank");
for (const page of [phone, laptop]) await page.expect("online", ["ann"]);

// Clients other than browsers send the session as a token.
const session = await (await fetch(`${url}/sessions/eve`, { method: "POST" })).text();
const access = (authorization) => fetch(`${url}/access`, { headers: { authorization } });
assert.match(await (await access(`Bearer ${session}`)).text(), /^ws:/);
assert.equal((await access("Bearer x")).status, 401);
await browser.close();
console.log("ok");
process.exit();
