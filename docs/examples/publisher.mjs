// @ts-check
// Publishes each line of standard input to a group, once and in order, also while a node fails.
// npm install @grpc/grpc-js @grpc/proto-loader; node publisher.mjs API STAGE GROUP HOST:PORT...
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const load = createRequire(import.meta.url);
const grpc = load("@grpc/grpc-js");
// The loader generates the stubs at each start, from the folder with Posthorn's .proto files.
const includeDirs = [fileURLToPath(new URL("../../proto", import.meta.url))];
const definition = load("@grpc/proto-loader").loadSync("posthorn/v1/group_service.proto", { includeDirs });
const { GroupService } = grpc.loadPackageDefinition(definition).posthorn.v1;

const TRANSIENT = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED];
const [apiId, stage, group, ...addresses] = process.argv.slice(2);
// By default, gRPC would wait up to two minutes before it notices that a node is back.
const options = { "grpc.max_reconnect_backoff_ms": 1000 };
const nodes = addresses.map((address) => new GroupService(address, grpc.credentials.createInsecure(), options));
let current = 0;

/**
 * Calls one node until that fails, and then the next.
 * @param {{ apiId: string, stage: string, group?: string, userId?: string }} audience
 * @param {unknown} data
 * @returns {Promise<{ position?: string }>}
 */
async function publish(audience, data) {
  const request = { audience, json: JSON.stringify(data), idempotencyKey: randomUUID() };
  const giveUpAt = performance.now() + 30_000;
  for (;;) {
    const node = current;
    try {
      return await promisify(nodes[node].publish).call(nodes[node], request, { deadline: Date.now() + 2000 });
    } catch (/** @type {any} */ error) {
      const pause = Number(error.metadata?.get("grpc-retry-pushback-ms")[0] ?? 100);
      if (!TRANSIENT.includes(error.code) || !(pause >= 0 && pause < giveUpAt - performance.now())) throw error;
      current = (node + 1) % nodes.length;
      await sleep(pause);
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  await publish({ apiId, stage, group }, line);
}
for (const node of nodes) node.close();
