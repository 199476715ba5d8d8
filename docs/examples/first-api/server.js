// @ts-check
// The backend of the API `chat`, which receives events by gRPC: node server.js
const { callbackify, promisify } = require("node:util");
// @ts-ignore: `npm install` adds this package.
const grpc = require("@grpc/grpc-js");
// @ts-ignore: `npm install` adds this package.
const loader = require("@grpc/proto-loader");

const includeDirs = [`${__dirname}/../../../proto`];
const proto = loader.loadSync("posthorn/v1/integration_service.proto", { includeDirs });
const { IntegrationService } = grpc.loadPackageDefinition(proto).posthorn.v1;

/** @typedef {{ connectionId: string, userId?: string }} Context */

/** @param {{ request: { routeKey: string, context: Context, message: { text: string } } }} call */
async function handleEvent({ request: { routeKey, context, message } }) {
  console.log(routeKey, context.connectionId);
  if (routeKey === "$connect" || routeKey === "$disconnect") return { status: 200 };
  if (routeKey !== "sendmessage") return { text: "unknown action" };

  const sender = context.userId || context.connectionId;
  return { text: `${sender} said: ${JSON.parse(message.text).text}` };
}

async function main() {
  const server = new grpc.Server();
  server.addService(IntegrationService.service, { handleEvent: callbackify(handleEvent) });
  const address = process.env.LISTEN ?? "127.0.0.1:9000";
  await promisify(server.bindAsync).call(server, address, grpc.ServerCredentials.createInsecure());
  // Nodes do not retry a message, so finish the calls in progress before exiting.
  process.once("SIGTERM", () => server.tryShutdown(() => process.exit()));
  console.log("listening");
}

main().catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
});
