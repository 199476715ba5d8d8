// Opens the tutorial's pages in Chromium. Each tab has a network of its own, and remembers the frames that it gets.
import { createRequire } from "node:module";

import { startLink } from "./link.mjs";
import { host } from "./system.mjs";

// Playwright keeps its pages visible, and Chromium freezes only hidden ones.
const puppeteer = createRequire(`${process.env.NODE_PATH}/`)("puppeteer-core");
const browser = await puppeteer.launch({ executablePath: process.env.CHROMIUM_PATH, args: ["--no-sandbox"], acceptInsecureCerts: true, pipe: true });

export async function open(name, path) {
  const link = await startLink(host);
  const context = await browser.createBrowserContext({ proxyServer: link.server, proxyBypassList: ["<-loopback>"] });
  const page = await context.newPage();
  const session = await page.createCDPSession();
  const [frames, errors] = [[], []];
  const tab = {
    name,
    link,
    page,
    frames,
    errors,
    sockets: 0,
    texts: (selector) => page.evaluate((selector) => [...document.querySelectorAll(selector)].map(({ textContent }) => textContent), selector),
    events: (wanted) => frames.filter(({ event }) => event === wanted),
    async setOffline(isOffline) {
      if (isOffline) link.unplug();
      else link.repair();
      await page.setOfflineMode(isOffline);
    },
    /** Returns a function that thaws the page, and returns the longest time in which none of its timers ran. */
    async freeze() {
      await page.evaluate(() => {
        window.ticks = [Date.now()];
        setInterval(() => window.ticks.push(Date.now()), 500);
      });
      await session.send("Page.setWebLifecycleState", { state: "frozen" });
      return async () => {
        await session.send("Page.setWebLifecycleState", { state: "active" });
        const ticks = await page.evaluate(() => [...window.ticks, Date.now()]);
        return Math.max(...ticks.slice(1).map((tick, index) => tick - ticks[index]));
      };
    },
  };
  page.on("pageerror", ({ message }) => errors.push(message));
  session.on("Network.webSocketCreated", () => tab.sockets++);
  session.on("Network.webSocketFrameReceived", ({ response }) => frames.push(JSON.parse(response.payloadData)));
  await session.send("Network.enable");
  await page.goto(`http://${host}:8000/${path}`);
  return tab;
}
