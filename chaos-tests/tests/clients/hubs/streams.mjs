// Invocations and streams of the published SDK, over connections that are cut. Ends with an error if anything is not as expected.
import assert from "node:assert/strict";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient } = require("@azure/web-pubsub-client");

const [key, ...endpoints] = process.argv.slice(2);
const roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
async function connect(node, userId) {
  const connection = `Endpoint=${endpoints[node]};AccessKey=${key};Version=1.0;`;
  const service = new WebPubSubServiceClient(connection, "chat", { allowInsecureConnection: true });
  const client = new WebPubSubClient((await service.getClientAccessToken({ userId, roles, groups: ["room"] })).url);
  await client.start();
  return client;
}

const [writer, reader] = [await connect(0, "writer"), await connect(1, "reader")];
assert.deepEqual((await writer.invokeEvent("echo", { a: 1 }, "json")).data, { a: 1 });
assert.deepEqual((await writer.invokeEvent("echo", "b", "text")).data, "b");
await assert.rejects(writer.invokeEvent("unknown", "", "text"), (error) => error.errorDetail.name === "InternalServerError");

const streams = [];
let wake;
reader.onGroupStream((stream) => { streams.push(stream); wake?.(); });
async function received() {
  while (streams.length === 0) await new Promise((resolve) => { wake = resolve; });
  return streams.shift();
}

const words = Array.from({ length: 200 }, (_, number) => `word-${number}`);
const stream = await writer.openGroupStream("room");
for (const [number, word] of words.entries()) {
  await stream.write(word, "text");
  // The socket is lost, and the client returns.
  if (number === 100) writer._wsClient._socket.terminate();
}
await stream.end();
const read = [];
for await (const { data } of await received()) if (data !== "") read.push(data);
assert.deepEqual(read, words);

const aborted = await writer.openGroupStream("room");
await aborted.write({ token: 1 }, "json");
await aborted.abort({ message: "no more", userErrorCode: "7" });
const failed = await received();
await assert.rejects(async () => { for await (const _ of failed); }, { name: "UserError", message: "no more", userErrorCode: "7" });
console.log("ok");
process.exit();
