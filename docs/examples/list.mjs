// node list.mjs CONNECTION_STRING: a to-do list that all who are logged in see and change. Open it at http://127.0.0.1:9000/
import { randomUUID } from "node:crypto";
import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { WebPubSubEventHandler } from "@azure/web-pubsub-express";
import { build } from "esbuild";
import express from "express";

const folder = import.meta.dirname;
const page = await build({ entryPoints: [`${folder}/list.client.mjs`], bundle: true, format: "esm", write: false });
const [sessions, items] = [new Map(), []];

const service = new WebPubSubServiceClient(process.argv[2], "list", { allowInsecureConnection: true });
const members = service.group("members");

// One after the other, so that the last list is the latest.
let shown = Promise.resolve();
function showUsers() {
  shown = shown.then(async () => {
    const users = new Set();
    for await (const { userId } of await members.listConnections()) users.add(userId);
    await members.sendToAll({ online: [...users].sort() });
  }).catch(console.error);
}

const events = new WebPubSubEventHandler("list", {
  path: "/events",
  async onConnected({ context }) {
    await service.sendToConnection(context.connectionId, { items });
    showUsers();
  },
  onDisconnected: showUsers,
  async handleUserEvent({ context, data }, response) {
    if (context.eventName === "add") {
      // The client repeats an event if its node has failed during this call.
      if (!items.includes(data)) items.push(data);
      await members.sendToAll({ items });
    } else {
      // All devices of the user get it.
      await service.sendToUser(data, { notice: `${context.userId} greets you` });
    }
    response.success();
  },
});

const app = express();
app.use(events.getMiddleware());
app.get("/", (_, response) => response.sendFile(`${folder}/list.html`));
app.get("/list.js", (_, response) => response.type("js").send(page.outputFiles[0].text));
// An application checks a password here. Browsers keep the session in a cookie, other clients send it as a token.
app.post("/sessions/:user", (request, response) => {
  const session = randomUUID();
  sessions.set(session, request.params.user);
  response.cookie("session", session, { httpOnly: true, sameSite: "strict" }).send(session);
});
app.get("/access", async ({ headers }, response) => {
  const credentials = headers.authorization ?? headers.cookie ?? "";
  const userId = sessions.get(/(?:Bearer |session=)([\w-]+)/.exec(credentials)?.[1]);
  if (!userId) return response.sendStatus(401);
  response.send((await service.getClientAccessToken({ userId, groups: ["members"] })).url);
});
app.listen(process.env.PORT ?? 9000, "127.0.0.1", () => console.log("listening"));
