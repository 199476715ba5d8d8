// Many requests of one connection, or a large group, with the published SDKs. Fails if anything is lost, repeated or stuck.
import assert from "node:assert/strict";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient } = require("@azure/web-pubsub-client");

const [part, countText, key, ...endpoints] = process.argv.slice(2);
const count = Number(countText);
const services = endpoints.map((endpoint) => {
  const connection = `Endpoint=${endpoint};AccessKey=${key};Version=1.0;`;
  return new WebPubSubServiceClient(connection, "chat", { allowInsecureConnection: true, retryOptions: { maxRetries: 0 } });
});
const watchdog = setTimeout(() => assert.fail("no progress for a minute"), 60_000);
let isClosing = false;

async function connect(node, userId, groups) {
  const roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
  const { url } = await services[node].getClientAccessToken({ userId, roles, groups });
  const client = new WebPubSubClient(url, { autoReconnect: false, messageRetryOptions: { maxRetries: 0 } });
  const id = new Promise((resolve) => client.on("connected", (event) => resolve(event.connectionId)));
  client.ended = new Promise((resolve) => client.on("stopped", resolve));
  client.on("disconnected", ({ message }) => assert.ok(isClosing, `${userId} was disconnected: ${message?.message}`));
  client.received = 0;
  for (const kind of ["group-message", "server-message"]) client.on(kind, () => { client.received += 1; });
  await client.start();
  client.id = await id;
  return client;
}

/** Calls `request` with each number below `count`, a few at once. */
async function repeat(what, request, atOnce = 16) {
  const began = Date.now();
  let next = 0;
  await Promise.all(Array.from({ length: atOnce }, async () => {
    while (next < count) {
      await request(next++);
      watchdog.refresh();
    }
  }));
  console.log(`${count} × ${what}: ${(Date.now() - began) / 1000} s`);
}

/** The SDK acknowledges only once a second. So this makes at most 500 messages a second. */
function repeatPaced(what, request, atOnce = 16, messages = 1) {
  const pause = () => new Promise((resolve) => setTimeout(resolve, 2 * atOnce * messages));
  return repeat(what, (number) => Promise.all([request(number), pause()]), atOnce);
}

/** Waits until the client has received this many further messages. */
async function receives(client, messages) {
  while (client.received < messages) await new Promise((resolve) => setTimeout(resolve, 10));
  assert.equal(client.received, messages);
  client.received = 0;
}

async function requests() {
  const [client, reader] = [await connect(0, "ann", []), await connect(1, "bob", ["room"])];
  const [service, text] = [services[2], { contentType: "text/plain" }];
  await repeatPaced("sendToGroup", (number) => client.sendToGroup("room", { number }, "json"));
  await receives(reader, count);
  await repeatPaced("sendEvent", (number) => client.sendEvent("echo", `${number}`, "text"));
  await receives(client, count);
  await repeat("invokeEvent", async (number) => {
    assert.deepEqual((await client.invokeEvent("echo", { number }, "json")).data, { number });
  });
  let pieces = 0;
  reader.onGroupStream(async (stream) => { for await (const { data } of stream) if (data !== "") pieces += 1; });
  await repeatPaced("a stream of one piece", async (number) => {
    const stream = await client.openGroupStream("room");
    await stream.write(`${number}`, "text");
    await stream.end();
  }, 8, 2);
  while (pieces < count) await new Promise((resolve) => setTimeout(resolve, 10));
  assert.equal(pieces, count);
  await repeatPaced("sendToConnection", () => service.sendToConnection(client.id, "a", text));
  await repeatPaced("sendToUser", () => service.sendToUser("ann", "a", text));
  await receives(client, 2 * count);
  await repeat("addConnection and removeConnection", async (number) => {
    await service.group(`group-${number}`).addConnection(client.id);
    await service.group(`group-${number}`).removeConnection(client.id);
  });
  await repeat("revokePermission and grantPermission", async (number) => {
    await service.revokePermission(client.id, "sendToGroup", { targetName: `group-${number}` });
    await service.grantPermission(client.id, "sendToGroup", { targetName: `group-${number}` });
  });
  await repeat("joinGroup and leaveGroup", async (number) => {
    await client.joinGroup(`group-${number}`);
    await client.leaveGroup(`group-${number}`);
  });
  assert.equal(await service.connectionExists(client.id), true);
  isClosing = true;
  await service.closeAllConnections();
  await Promise.all([client.ended, reader.ended]);
}

async function members() {
  const clients = new Map();
  await repeat("a member connects", async (number) => {
    const userId = `${number}`.padStart(1000, "u");
    clients.set(userId, await connect(number % 2, userId, ["room"]));
  });
  const room = services[2].group("room");
  const unlisted = new Map(clients);
  for await (const { connectionId, userId } of await room.listConnections()) {
    assert.equal(unlisted.get(userId).id, connectionId);
    unlisted.delete(userId);
    watchdog.refresh();
  }
  assert.equal(unlisted.size, 0);
  await room.sendToAll({ to: "all" });
  for (const client of clients.values()) await receives(client, 1);
  isClosing = true;
  await room.closeAllConnections();
  await Promise.all([...clients.values()].map((client) => client.ended));
  assert.equal(await services[0].groupExists("room"), false);
}

await { requests, members }[part]();
process.exit();
