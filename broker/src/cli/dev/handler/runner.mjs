// @ts-check
// Runs the exports of a file as Lambda functions, for `posthorn dev --handler`.
import { randomUUID } from "node:crypto";
import { Socket } from "node:net";
import { basename, dirname } from "node:path";
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const TIMEOUT_MS = 29_000;
const file = process.argv[2];
const channel = new Socket({ fd: 0 }).on("close", () => process.exit());
process.chdir(dirname(file));

// An error in the file stays uncaught, because only then Node.js prints its line.
const loaded = import(pathToFileURL(file).href).then((module) => {
  const exported = Object.entries({ ...module.default, ...module });
  const functions = new Map(exported.filter(([, value]) => typeof value === "function"));
  const names = [...functions.keys()].join(", ") || "none";
  console.log(`loaded functions: ${names}`);
  return { functions, names };
});

/** @type {Map<number, (result: null) => void>} */
const running = new Map();
// As at Lambda, a function that never calls back returns null once the event loop is empty.
process.on("beforeExit", () => running.forEach((resolve) => resolve(null)));

createInterface({ input: channel }).on("line", async (line) => {
  const [id, name, event] = JSON.parse(line);
  const outcome = await invoke(id, name, event);
  running.delete(id);
  if (running.size === 0) channel.ref();
  channel.write(JSON.stringify([id, outcome]) + "\n");
});

/** @param {number} id @param {string} name @param {string} event */
async function invoke(id, name, event) {
  const { functions, names } = await loaded;
  const handler = functions.get(name) ?? functions.get(name.replaceAll("-", "_"));
  if (!handler) return { unknown: `${basename(file)} has no function \`${name}\`. It has: ${names}` };
  try {
    const result = await new Promise((succeed, fail) => {
      running.set(id, succeed);
      channel.unref();
      /** @type {(error: unknown, result: unknown) => void} */
      const done = (error, result) => (error == null ? succeed(result) : fail(error));
      const deadline = Date.now() + TIMEOUT_MS;
      const getRemainingTimeInMillis = () => Math.max(0, deadline - Date.now());
      const context = {
        functionName: name,
        functionVersion: "$LATEST",
        invokedFunctionArn: `arn:aws:lambda:${process.env.AWS_REGION}:000000000000:function:${name}`,
        memoryLimitInMB: "128",
        awsRequestId: randomUUID(),
      };
      const returned = handler(JSON.parse(event || "{}"), { ...context, getRemainingTimeInMillis, done, succeed, fail }, done);
      if (returned?.then) returned.then(succeed, fail);
      else if (returned?.constructor === Object) succeed(returned);
    });
    return { returned: JSON.stringify(result) ?? "null" };
  } catch (error) {
    console.error(`${name} failed:`, error);
    const known = error instanceof Error ? error : { name: typeof error, message: String(error) };
    return { failed: JSON.stringify({ errorType: known.name, errorMessage: known.message }) };
  }
}
