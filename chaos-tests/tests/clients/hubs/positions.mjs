// Runs the example of docs/azure.md behind a proxy. After each "ready", its node fails. The client must then get exactly what
// it has missed.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient } = require("@azure/web-pubsub-client");

const [key, proxy, lastingNode] = process.argv.slice(2);
const service = new WebPubSubServiceClient(`Endpoint=http://${lastingNode};AccessKey=${key};Version=1.0;`, "dev", {
  allowInsecureConnection: true,
});
const asText = { contentType: "text/plain" };

/** Sends one message to each history, and returns their texts. */
async function publish(round) {
  await service.group("room-1").sendToAll(`${round} one`, asText);
  await service.group("room-2").sendToAll(`${round} two`, asText);
  await service.sendToUser("kept-ann", `${round} user`, asText);
  return ["one", "two", "user"].map((name) => `${round} ${name}`);
}

const expected = await publish("before");
// The name of the messages that the client misses before its next connection.
let away;
async function urlWithToken() {
  if (away) {
    expected.push(...(await publish(away)), `${away} quiet`);
    // At first, the client has had no message of this one. It misses more than `history_last` would return.
    for (let number = 0; number < 50; number++) {
      expected.push(`${away} ${number}`);
      await service.group("room-quiet").sendToAll(expected.at(-1), asText);
    }
    await service.group("room-quiet").sendToAll(`${away} quiet`, asText);
    away = undefined;
  }
  const groups = ["room-1", "room-2", "room-quiet", "no-history"];
  const { token } = await service.getClientAccessToken({ userId: "kept-ann", groups });
  return `ws://${proxy}/client/hubs/dev?access_token=${token}`;
}

const page = readFileSync(new URL("../../../../docs/azure.md", import.meta.url), "utf8");
const [, example] = page.match(/```js\n((?:(?!```).)*new WebPubSubClient.*?)```/s);
const client = new Function("WebPubSubClient", "urlWithToken", `${example}; return client;`)(WebPubSubClient, urlWithToken);
const received = [];
for (const event of ["group-message", "server-message"]) {
  client.on(event, ({ message }) => message.data?.notice === "joined" || received.push(message.data));
}
async function until(condition) {
  while (!condition()) await sleep(10);
}

await client.start();
await until(() => received.length === expected.length);
await service.group("no-history").sendToAll("no position", asText);
await service.sendToAll("no position either", asText);
expected.push("no position", "no position either");
await until(() => received.length === expected.length);
for (const round of ["killed", "frozen"]) {
  away = round;
  console.log("ready");
  await until(() => received.includes(`${round} quiet`));
  const last = await publish(`after ${round}`);
  expected.push(...last);
  await until(() => last.every((text) => received.includes(text)));
}
assert.deepEqual(received.sort(), expected.sort());
console.log("ok");
process.exit(0);
