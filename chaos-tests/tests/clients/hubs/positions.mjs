// Runs the example of docs/history.md at the first node. When that is killed, the client must get at the second node exactly
// what it has missed.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { connect, createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient } = require("@azure/web-pubsub-client");

const [key, first, second] = process.argv.slice(2);
const service = new WebPubSubServiceClient(`Endpoint=${second};AccessKey=${key};Version=1.0;`, "dev", {
  allowInsecureConnection: true,
});
const asText = { contentType: "text/plain" };

let accepted = 0;
const proxy = createServer((client) => {
  const { hostname, port } = new URL(accepted++ === 0 ? first : second);
  const node = connect(port, hostname);
  client.pipe(node).pipe(client);
  client.on("error", () => node.destroy());
  node.on("error", () => client.destroy());
});
await new Promise((resolve) => proxy.listen(0, "127.0.0.1", resolve));

/** Sends one message to each history, and returns their texts. */
async function publish(round) {
  await service.group("room-1").sendToAll(`${round} one`, asText);
  await service.group("room-2").sendToAll(`${round} two`, asText);
  await service.sendToUser("kept-ann", `${round} user`, asText);
  return ["one", "two", "user"].map((name) => `${round} ${name}`);
}

const expected = await publish("before");
let connections = 0;
async function urlWithToken() {
  if (++connections === 2) {
    expected.push(...(await publish("away")));
    // The client has no position in this one.
    await service.group("room-quiet").sendToAll("away quiet", asText);
    expected.push("away quiet");
  }
  const groups = ["room-1", "room-2", "room-quiet", "no-history"];
  const { token } = await service.getClientAccessToken({ userId: "kept-ann", groups });
  return `ws://127.0.0.1:${proxy.address().port}/client/hubs/dev?access_token=${token}`;
}

const page = readFileSync(new URL("../../../../docs/history.md", import.meta.url), "utf8");
const [, example] = page.match(/```js\n(.*?)```/s);
const client = new Function("WebPubSubClient", "urlWithToken", `${example}; return client;`)(WebPubSubClient, urlWithToken);
const received = [];
for (const event of ["group-message", "server-message"]) client.on(event, ({ message }) => received.push(message.data));
async function until(condition) {
  while (!condition()) await sleep(10);
}

await client.start();
await until(() => received.length === expected.length);
await service.group("no-history").sendToAll("no position", asText);
await service.sendToAll("no position either", asText);
expected.push("no position", "no position either");
await until(() => received.length === expected.length);
console.log("ready");

await until(() => received.includes("away quiet"));
const last = await publish("after");
expected.push(...last);
await until(() => last.every((text) => received.includes(text)));
assert.deepEqual(received.sort(), expected.sort());
console.log("ok");
process.exit(0);
