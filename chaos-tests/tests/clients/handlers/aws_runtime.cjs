// Runs one invocation with AWS's runtime client, and writes the outcome into a file.
// Arguments: the handler, the event, that file, and the client's index.mjs.
const { writeFileSync } = require("node:fs");
const { createServer } = require("node:http");
const Module = require("node:module");
const { text } = require("node:stream/consumers");

const [handler, event, output, client] = process.argv.slice(2);
const finish = (isError, body) => {
  process.removeAllListeners("exit");
  writeFileSync(output, JSON.stringify([isError, body]));
  process.exit(0);
};
// Lambda itself reports a process that ends without an outcome.
process.on("exit", () => finish(true, JSON.stringify({ errorType: "Runtime.ExitError", errorMessage: "", trace: [] })));
const headers = {
  "Lambda-Runtime-Aws-Request-Id": "id",
  "Lambda-Runtime-Invoked-Function-Arn": "arn",
  "Lambda-Runtime-Trace-Id": "trace",
  "Lambda-Runtime-Deadline-Ms": Date.now() + 29_000,
};
// This replaces the client's native part, which only makes HTTP requests, and takes minutes to compile.
const transport = {
  next: async () => ({ bodyJson: event, headers }),
  done: (_id, body) => finish(false, body),
  error: (_id, body) => finish(true, body),
};
const load = Module._load;
Module._load = (name, ...rest) => (name.endsWith("rapid-client.node") ? transport : load(name, ...rest));

// The client reports a failed start, and streams a result, without its native part.
const server = createServer(async (request) => finish(request.url.endsWith("/error"), await text(request)));
server.listen(0, "127.0.0.1", async () => {
  server.unref();
  process.env.AWS_LAMBDA_RUNTIME_API = `127.0.0.1:${server.address().port}`;
  Object.assign(process.env, { _HANDLER: handler, LAMBDA_TASK_ROOT: process.cwd() });
  // Since version 4, the client starts when it is imported.
  const { run } = await import(client);
  run?.(process.cwd(), handler).catch((error) => process.emit("uncaughtException", error));
});
