// node hub.mjs CONNECTION_STRING NAME: a chat room. Sends each line of standard input to the others.
import { createInterface } from "node:readline";
import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { WebPubSubClient } from "@azure/web-pubsub-client";

const [connectionString, name] = process.argv.slice(2);
const roles = ["webpubsub.joinLeaveGroup.room", "webpubsub.sendToGroup.room"];
// In an application, this part runs in the backend: it decides who the user is.
const service = new WebPubSubServiceClient(connectionString, "dev", { allowInsecureConnection: true });
const getClientAccessUrl = async () => (await service.getClientAccessToken({ userId: name, roles })).url;

const client = new WebPubSubClient({ getClientAccessUrl });
client.on("group-message", ({ message }) => console.log(`${message.fromUserId}: ${message.data}`));
await client.start();
await client.joinGroup("room");
console.log(`${name} is in the room`);
// A message that is sent again with its `ackId` arrives once. These IDs begin far above those of the library.
let ackId = 1_000_000;
for await (const line of createInterface({ input: process.stdin })) {
  await client.sendToGroup("room", line, "text", { noEcho: true, ackId: ackId++ });
}
process.exit();
