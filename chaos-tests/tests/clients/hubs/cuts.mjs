// Clients behind a proxy that cuts all sockets again and again, and connects each client to the next node. Every message
// must arrive once, in order, at connections that stay the same.
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { connect, createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(`${process.env.NODE_PATH}/`);
const { WebPubSubServiceClient } = require("@azure/web-pubsub");
const { WebPubSubClient } = require("@azure/web-pubsub-client");

// More than a client may leave unacknowledged in this test. The library acknowledges after 300 at the latest.
const MESSAGES = 600;
const MESSAGES_PER_SOCKET = 40;
const CLIENTS = 6;

const [key, ...endpoints] = process.argv.slice(2);
const service = (endpoint) => {
  const connection = `Endpoint=${endpoint};AccessKey=${key};Version=1.0;`;
  return new WebPubSubServiceClient(connection, "dev", { allowInsecureConnection: true });
};

let accepted = 0;
const sockets = new Set();
const proxy = createServer((client) => {
  const { hostname, port } = new URL(endpoints[accepted++ % endpoints.length]);
  const node = connect(port, hostname);
  for (const [from, to] of [[client, node], [node, client]]) {
    from.pipe(to);
    from.on("error", () => to.destroy());
    from.on("close", () => to.destroy());
  }
  sockets.add(client);
  client.on("close", () => sockets.delete(client));
});
await new Promise((resolve) => proxy.listen(0, "127.0.0.1", resolve));
const { url } = await service(`http://127.0.0.1:${proxy.address().port}`)
  .getClientAccessToken({ groups: ["room"] });

const inboxes = await Promise.all(Array.from({ length: CLIENTS }, async () => {
  const client = new WebPubSubClient(url);
  const inbox = { received: [], connections: 0 };
  inbox.complete = new Promise((resolve) => {
    client.on("group-message", ({ message }) => {
      inbox.received.push(message.data);
      if (message.data === MESSAGES - 1) resolve();
    });
  });
  const connected = new Promise((resolve) => client.on("connected", resolve));
  client.on("connected", () => { inbox.connections++; });
  await client.start();
  await connected;
  return inbox;
}));

const room = service(endpoints[1]).group("room");
for (let number = 0; number < MESSAGES; number++) {
  await room.sendToAll(number);
  if (number % MESSAGES_PER_SOCKET !== 25) continue;
  // Each client has returned after the last cut. The latest messages may still be on their way.
  while (inboxes.some(({ received }) => received.length < number - 10)) await sleep(5);
  for (const socket of sockets) socket.destroy();
}
const expected = Array.from({ length: MESSAGES }, (_, number) => number);
for (const inbox of inboxes) {
  await inbox.complete;
  assert.deepEqual(inbox.received, expected);
  assert.equal(inbox.connections, 1);
}
assert.ok(accepted >= CLIENTS * (MESSAGES / MESSAGES_PER_SOCKET), `${accepted} sockets`);
console.log("ok");
process.exit();
