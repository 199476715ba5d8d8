// Handlers of the published middleware for Express, unmodified, behind a node that calls them for all events of a hub.
// Prints the port, then a line for each event.
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_PATH}/`);
const express = require("express");
const { WebPubSubEventHandler } = require("@azure/web-pubsub-express");

const tell = (...words) => console.log(words.map((word) => JSON.stringify(word)).join(" "));

const handler = new WebPubSubEventHandler("chat", {
  path: "/hubs/chat/",
  handleConnect(request, response) {
    tell("connect", request.context.userId, request.queries.room, request.claims.plan);
    if (request.context.userId === "eve") return response.fail(401, "no");
    response.setState("calls", 1);
    response.success({
      userId: `${request.context.userId}!`, groups: ["a,b"], roles: ["webpubsub.sendToGroup"],
    });
  },
  onConnected(request) { tell("connected", request.context.userId); },
  onDisconnected(request) { tell("disconnected", request.context.userId, request.context.states.calls); },
  handleUserEvent(request, response) {
    const { context, dataType, data } = request;
    tell(context.eventName, context.userId, context.states.calls, dataType, data);
    if (context.eventName === "broken") return response.fail(500, "broken");
    response.setState("calls", context.states.calls + 1);
    response.success(dataType === "json" ? JSON.stringify({ got: data }) : `got ${data}`, dataType);
  },
});

const app = express();
app.use(handler.getMiddleware());
const server = app.listen(0, "127.0.0.1", () => tell("port", server.address().port));
