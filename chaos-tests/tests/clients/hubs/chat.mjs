// Uses the published SDKs for servers and clients against three nodes. Ends with an error if anything is not as expected.
import assert from "node:assert/strict";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient, WebPubSubJsonProtocol } = require("@azure/web-pubsub-client");

const [key, ...endpoints] = process.argv.slice(2);
const services = endpoints.map((endpoint) => {
  const connection = `Endpoint=${endpoint};AccessKey=${key};Version=1.0;`;
  return new WebPubSubServiceClient(connection, "chat", { allowInsecureConnection: true });
});

/** The messages that a client received, in order. */
async function connect(node, options, protocol) {
  const { url } = await services[node].getClientAccessToken(options);
  const client = new WebPubSubClient(url, { protocol, messageRetryOptions: { maxRetries: 1 } });
  const inbox = [];
  let wake = () => {};
  const put = (message) => { inbox.push(message); wake(); };
  client.on("group-message", ({ message }) => put([message.group, message.fromUserId, message.data]));
  client.on("server-message", ({ message }) => put(["server", message.dataType, message.data]));
  const id = new Promise((resolve) => client.on("connected", (event) => resolve(event.connectionId)));
  await client.start();
  client.id = await id;
  client.next = async () => {
    while (inbox.length === 0) await new Promise((resolve) => { wake = resolve; });
    return inbox.shift();
  };
  return client;
}

const roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
const ann = await connect(0, { userId: "ann", roles, groups: ["lobby"] });
const bob = await connect(1, { userId: "bob", roles }, WebPubSubJsonProtocol());
const guest = await connect(2, { userId: "guest" });

// Clients to clients.
for (const client of [ann, bob]) await client.joinGroup("room");
await ann.sendToGroup("room", { text: "grüß dich" }, "json");
for (const client of [ann, bob]) assert.deepEqual(await client.next(), ["room", "ann", { text: "grüß dich" }]);
await bob.sendToGroup("room", "hello", "text", { noEcho: true });
assert.deepEqual(await ann.next(), ["room", "bob", "hello"]);
await bob.sendToGroup("room", new Uint8Array([0, 255]).buffer, "binary");
for (const client of [ann, bob]) {
  const [, , data] = await client.next();
  assert.deepEqual([...new Uint8Array(data)], [0, 255]);
}
await assert.rejects(guest.joinGroup("room"), (error) => error.errorDetail.name === "Forbidden");

// The backend to clients, through every node.
for (const service of services) {
  await service.sendToAll({ to: "all" });
  for (const client of [ann, bob, guest]) assert.deepEqual(await client.next(), ["server", "json", { to: "all" }]);
  await service.sendToUser("bob", "for bob", { contentType: "text/plain" });
  assert.deepEqual(await bob.next(), ["server", "text", "for bob"]);
  await service.sendToConnection(guest.id, "for a guest", { contentType: "text/plain" });
  assert.deepEqual(await guest.next(), ["server", "text", "for a guest"]);
  await service.group("lobby").sendToAll("to the lobby", { contentType: "text/plain" });
  assert.deepEqual(await ann.next(), ["lobby", undefined, "to the lobby"]);
  await service.sendToAll("filtered", { contentType: "text/plain", filter: "userId ne 'ann' and 'room' in groups" });
  assert.deepEqual(await bob.next(), ["server", "text", "filtered"]);
}

// Groups and connections by the backend.
const room = services[2].group("room");
assert.equal(await services[0].userExists("ann"), true);
assert.equal(await services[0].userExists("eve"), false);
assert.equal(await services[1].groupExists("room"), true);
assert.equal(await services[1].connectionExists(guest.id), true);
await room.addUser("guest");
await room.removeConnection(ann.id);
await room.sendToAll("members", { contentType: "text/plain" });
for (const client of [bob, guest]) assert.deepEqual(await client.next(), ["room", undefined, "members"]);
await services[0].addConnectionsToGroups(["vip"], "startswith(userId, 'a')");
await services[1].group("vip").sendToAll("vip", { contentType: "text/plain" });
assert.deepEqual(await ann.next(), ["vip", undefined, "vip"]);
await services[0].removeUserFromAllGroups("guest");
await room.sendToAll("only bob", { contentType: "text/plain" });
assert.deepEqual(await bob.next(), ["room", undefined, "only bob"]);

// Permissions and members.
const send = { targetName: "room" };
assert.equal(await services[0].hasPermission(guest.id, "sendToGroup", send), false);
await services[1].grantPermission(guest.id, "sendToGroup", send);
assert.equal(await services[2].hasPermission(guest.id, "sendToGroup", send), true);
await guest.sendToGroup("room", "allowed", "text");
assert.deepEqual(await bob.next(), ["room", "guest", "allowed"]);
await services[2].revokePermission(guest.id, "sendToGroup", send);
await assert.rejects(guest.sendToGroup("room", "x", "text"), (error) => error.errorDetail.name === "Forbidden");
for (const client of [ann, bob, guest]) await services[0].group("all").addConnection(client.id);
for (const [options, count] of [[{}, 3], [{ maxPageSize: 1 }, 3], [{ maxPageSize: 1, top: 2 }, 2]]) {
  const users = [];
  for await (const { connectionId, userId } of await services[1].group("all").listConnections(options)) {
    assert.equal({ ann, bob, guest }[userId].id, connectionId);
    users.push(userId);
  }
  assert.equal(new Set(users).size, count);
}

// An event of a client reaches its route, whose answer comes back before the acknowledgement.
await guest.sendEvent("echo", "back", "text");
assert.deepEqual(await guest.next(), ["server", "text", "back"]);
await assert.rejects(guest.sendEvent("unknown", "x", "text"), (error) => error.errorDetail.name === "InternalServerError");

// A client whose connection is closed comes back, with a new connection and with the groups that it joined.
const again = new Promise((resolve) => bob.on("connected", (event) => resolve(event.connectionId)));
await services[0].closeConnection(bob.id, { reason: "over" });
assert.notEqual(await again, bob.id);
while (!(await services[1].groupExists("room"))) { /* It joins again by itself. */ }
await room.sendToAll("again", { contentType: "text/plain" });
assert.deepEqual(await bob.next(), ["room", undefined, "again"]);
for (const client of [ann, bob, guest]) client.stop();
console.log("ok");
// The SDK keeps its HTTP connections open.
process.exit();
