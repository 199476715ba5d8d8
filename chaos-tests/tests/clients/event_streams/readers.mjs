// Reads a stream with three libraries for JavaScript, two of them in Chromium. Prints each event.
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_PATH}/`);
const [executablePath, url] = process.argv.slice(2);
const names = ["message", "price", "joined", "reset"];

const source = new (require("eventsource").EventSource)(url);
for (const name of names) source.addEventListener(name, ({ data }) => console.log("eventsource", name, data));

// The modules of fetch-event-source import each other without a file extension.
const server = createServer(async ({ url }, response) => {
  const script = await readFile(`${process.env.NODE_PATH}${url}.js`).catch(() => undefined);
  response.writeHead(200, { "content-type": script ? "text/javascript" : "text/html" }).end(script);
});
await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
const browser = await require("playwright-core").chromium.launch({ executablePath, args: ["--no-sandbox"] });
process.stdin.resume().on("end", () => browser.close().finally(() => process.exit()));
const page = await browser.newPage();
await page.exposeFunction("report", console.log);

await page.goto(`http://localhost:${server.address().port}/`);
await page.evaluate((url) => fetch(url, { mode: "no-cors", credentials: "include" }).then(Boolean, Boolean), url);
console.log("forbidden-page done");

await page.goto(`http://127.0.0.1:${server.address().port}/`);
await page.addScriptTag({ url: "/event-source-polyfill/src/eventsource" });
await page.evaluate(async ([url, names]) => {
  const headers = { Authorization: "Bearer any" };
  const source = new window.EventSourcePolyfill(url, { headers });
  for (const name of names) source.addEventListener(name, ({ data }) => window.report("polyfill", name, data));
  const { fetchEventSource } = await import("/@microsoft/fetch-event-source/lib/esm/index");
  fetchEventSource(url, { headers, onmessage: ({ event, data }) => window.report("fetch-event-source", event || "message", data) });
}, [url, names]);
