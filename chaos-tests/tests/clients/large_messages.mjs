// Sends messages of the largest size from Chromium, which chooses the size of its frames itself.
import assert from "node:assert/strict";
import { end, open, values } from "./browser.mjs";

const page = await open("");
const send = (bytes) =>
  page.evaluate(
    ([url, bytes]) =>
      new Promise((resolve) => {
        const socket = new WebSocket(url);
        socket.onopen = () => socket.send("x".repeat(bytes));
        socket.onmessage = ({ data }) => resolve(`echo of ${data.length}`);
        socket.onclose = ({ code }) => resolve(`closed with ${code}`);
      }),
    [values[0], bytes],
  );
assert.equal(await send(131_072), "echo of 131072");
assert.equal(await send(131_073), "closed with 1009");
await end();
