// @ts-check
// Receives events by gRPC: users may join their own cart, and the event `greet` gets a reply.
// npm install @grpc/grpc-js @grpc/proto-loader; node handler.mjs HOST:PORT
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";
import { callbackify, promisify } from "node:util";

const load = createRequire(import.meta.url);
const grpc = load("@grpc/grpc-js");
// The loader generates the stubs at each start, from the folder with Posthorn's .proto files.
const includeDirs = [fileURLToPath(new URL("../../proto", import.meta.url))];
const definition = load("@grpc/proto-loader").loadSync("posthorn/v1/integration_service.proto", { includeDirs });
const { IntegrationService } = grpc.loadPackageDefinition(definition).posthorn.v1;

/**
 * @typedef {{ routeKey: string, context: { userId?: string }, message?: { text?: string, event?: string } }} Event
 * @param {{ request: Event }} call
 * @returns {Promise<{ status?: number, headers?: { name: string, value: string }[], text?: string }>}
 */
async function handleEvent({ request: { routeKey, context, message } }) {
  const user = context.userId ?? "";
  if (routeKey === "$connect") return { headers: [{ name: "Posthorn-Group", value: "news" }] };
  if (routeKey === "$disconnect") return {};
  if (routeKey === "$mayJoin") return { status: JSON.parse(message?.text ?? "{}").group === `cart-${user}` ? 200 : 403 };
  if (message?.event === "greet") return { text: JSON.stringify({ hello: user }) };
  return { status: 404 };
}

const server = new grpc.Server();
server.addService(IntegrationService.service, { handleEvent: callbackify(handleEvent) });
const port = await promisify(server.bindAsync).call(server, process.argv[2], grpc.ServerCredentials.createInsecure());
console.log(`listening on port ${port}`);
