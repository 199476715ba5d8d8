// @ts-check
// A client of Lambda's Runtime API that runs functions for `posthorn dev`, one invocation at a time.
// The arguments are the file and, for --function, the handler.
import { randomBytes } from "node:crypto";
import { once as nextEvent } from "node:events";
import { existsSync, readFileSync, statSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import Module, { createRequire, syncBuiltinESMExports } from "node:module";
import { connect } from "node:net";
import { basename, join } from "node:path";
import { pathToFileURL, urlToHttpOptions } from "node:url";
import { types } from "node:util";

/** @typedef {(error?: unknown, result?: unknown) => void} Callback */
/** @typedef {{ id: string, arn: string, deadline: number, traceId: string, event: string }} Invocation */

const [file, setting] = process.argv.slice(2);
const { env } = process;
const require = createRequire(file);
const runtimeApi = new URL(`http://${env.AWS_LAMBDA_RUNTIME_API}`);
// The function and its child processes must not take invocations.
delete env.AWS_LAMBDA_RUNTIME_API;
// A plain socket, because tracing and mocking libraries replace `http`, and a crash leaves no time for a request.
const channel = connect({ host: runtimeApi.hostname, port: Number(runtimeApi.port), noDelay: true });
await nextEvent(channel, "connect");
channel.on("close", () => process.exit());
/** @type {Map<string, number | undefined>} When each required file was last changed. */
const changedAt = new Map();
/** @type {(() => void) | undefined} */
let onEmptyEventLoop;
let isLoaded = false;
/** @type {string | undefined} The path for an uncaught error. There is none between invocations. */
let errorPath = "init/error";

process.chdir(env.LAMBDA_TASK_ROOT ?? ".");
env._HANDLER = setting ?? basename(file);
env.AWS_EXECUTION_ENV = `AWS_Lambda_nodejs${parseInt(process.versions.node)}.x`;
env.AWS_LAMBDA_LOG_STREAM_NAME = `${new Date().toISOString().slice(0, 10).replaceAll("-", "/")}/[$LATEST]${hex(16)}`;

process.on("beforeExit", () => onEmptyEventLoop?.());
// The error stays uncaught, because only then Node.js prints the line of a syntax error.
process.on("uncaughtExceptionMonitor", (error, origin) => {
  const isRejection = isLoaded && origin === "unhandledRejection";
  const isSyntax = !isLoaded && error instanceof SyntaxError;
  const kind = isRejection ? "Runtime.UnhandledPromiseRejection" : isSyntax && "Runtime.UserCodeSyntaxError";
  const body = kind ? runtimeError(kind, String(error)) : describe(error);
  // The function's own listener may keep the process alive, but the invocation will never end.
  if (errorPath) send("POST", errorPath, body, "Posthorn.Crashed");
});

if (env.POSTHORN_DEV_EMULATOR) redirectAws(new URL(env.POSTHORN_DEV_EMULATOR), new URL(env.POSTHORN_DEV_NODE ?? ""));
if (env.POSTHORN_DEV_LAYERS) importFromLayers(env.POSTHORN_DEV_LAYERS.split(":"));
const functions = await load();
isLoaded = true;
hasChangedFile();
void serve();

async function serve() {
  for (;;) {
    errorPath = undefined;
    const invocation = await nextInvocation();
    errorPath = `invocation/${invocation.id}/error`;
    // The event loop can become empty only without the channel.
    channel.unref();
    const { kind, body, errorType } = await invoke(invocation);
    onEmptyEventLoop = undefined;
    channel.ref();
    hasChangedFile();
    errorPath = undefined;
    send("POST", `invocation/${invocation.id}/${kind}`, body, errorType);
    await receive();
  }
}

/** @returns {Promise<Invocation>} */
async function nextInvocation() {
  send("GET", "invocation/next");
  const { head, body } = await receive();
  return {
    id: header(head, "Lambda-Runtime-Aws-Request-Id"),
    arn: header(head, "Lambda-Runtime-Invoked-Function-Arn"),
    deadline: Number(header(head, "Lambda-Runtime-Deadline-Ms")),
    traceId: header(head, "Lambda-Runtime-Trace-Id"),
    event: body,
  };
}

/**
 * Lambda has the files of layers below /opt, and lets ES modules import their packages.
 * @param {string[]} layers
 */
function importFromLayers(layers) {
  const internals = /** @type {any} */ (Module);
  const resolveFilename = internals._resolveFilename;
  const folders = layers.map((layer) => (existsSync(join(layer, "nodejs")) ? join(layer, "nodejs") : layer));
  const places = [...folders.map((folder) => ["/opt/nodejs", folder]), ...layers.map((layer) => ["/opt", layer])];
  internals._resolveFilename = function (/** @type {string} */ name, /** @type {unknown[]} */ ...rest) {
    for (const [prefix, folder] of places.filter(([prefix]) => `${name}/`.startsWith(`${prefix}/`))) {
      try {
        return resolveFilename.call(this, folder + name.slice(prefix.length), ...rest);
      } catch {
        // Another layer may have the file.
      }
    }
    return resolveFilename.call(this, name, ...rest);
  };
  const hooks = `
    const places = ${JSON.stringify(places.map(([prefix, folder]) => [`${prefix}/`, `${pathToFileURL(folder)}/`]))};
    export async function resolve(name, context, next) {
      const attempts = places.map(([prefix, url]) => [name.startsWith(prefix) ? url + name.slice(prefix.length) : name, url]);
      const isRelative = name.startsWith(".");
      let firstError;
      for (const [specifier, parentURL] of [[name, context.parentURL], ...(isRelative ? [] : attempts)]) {
        try {
          return await next(specifier, { ...context, parentURL });
        } catch (error) {
          firstError ??= error;
        }
      }
      throw firstError;
    }`;
  // Node.js has had this function since 18.19.
  Module.register?.(`data:text/javascript,${encodeURIComponent(hooks)}`);
}

/**
 * Older SDKs ignore AWS_ENDPOINT_URL, and functions name Amazon's hosts themselves.
 * @param {URL} emulator @param {URL} node
 */
function redirectAws(emulator, node) {
  /** @type {Function} */
  const request = https.request;
  let hasWarned = false;
  https.request = (/** @type {any[]} */ ...given) => {
    const parts = given.map((part) => (typeof part === "string" || part instanceof URL ? urlToHttpOptions(new URL(part)) : part));
    const options = Object.assign({}, ...parts);
    const host = options.hostname ?? options.host ?? "";
    if (!/\.amazonaws\.com(\.cn)?$/i.test(host)) return request(...given);
    const isPost = /\/(@|%40)connections\//.test(options.path);
    if (isPost && !hasWarned) console.warn(`warning: calls of ${host} go to the local cluster. In production, use the event's domainName as the endpoint`);
    hasWarned ||= isPost;
    const { protocol, hostname, port } = urlToHttpOptions(isPost ? node : emulator);
    // An emulator needs the original host to recognize the service.
    const headers = { ...options.headers, host: isPost ? node.host : host };
    const local = { ...options, protocol, hostname, port, headers, agent: undefined };
    return (protocol === "https:" ? request : http.request)(local, given.find((part) => typeof part === "function"));
  };
  syncBuiltinESMExports();
}

/** @returns {Promise<Map<string | undefined, Function>>} */
async function load() {
  const module = await import(pathToFileURL(file).href).catch((error) => {
    const remedy = remedyFor(error);
    if (!remedy) throw error;
    return stop("Runtime.ImportModuleError", remedy);
  });
  const commonJs = require.cache[require.resolve(file)]?.exports;
  if (setting) {
    const keys = basename(setting).split(".").slice(1);
    const handler = keys.reduce((object, key) => object?.[key], commonJs ?? module);
    if (typeof handler !== "function") stop("Runtime.HandlerNotFound", `${file} exports no function \`${keys.join(".")}\`: check HANDLER`);
    console.log(`loaded ${setting}`);
    return new Map([[env.AWS_LAMBDA_FUNCTION_NAME, handler]]);
  }
  const exported = Object.entries(commonJs ? { default: commonJs, ...commonJs } : { ...module.default, ...module });
  const found = new Map(exported.filter(([, value]) => typeof value === "function"));
  console.log(`loaded functions: ${[...found.keys()].join(", ") || "none"}`);
  return found;
}

/** Notices changes of JSON files, and of code outside the root. Other files may be the function's own data. */
function hasChangedFile() {
  const paths = Object.keys(require.cache).filter((path) => !path.includes("/node_modules/"));
  const changed = paths.filter((path) => {
    const time = statSync(path, { throwIfNoEntry: false })?.mtimeMs;
    if (!changedAt.has(path)) changedAt.set(path, time);
    return changedAt.get(path) !== time;
  });
  return changed.length > 0;
}

/**
 * @param {Invocation} invocation
 * @returns {Promise<{ kind: "response" | "error", body: string, errorType?: string }>}
 */
async function invoke(invocation) {
  if (hasChangedFile()) {
    return { kind: "error", errorType: "Posthorn.OutdatedCode", body: runtimeError("Runtime.Unknown", "a required file keeps changing") };
  }
  const name = invocation.arn.slice(invocation.arn.lastIndexOf(":") + 1);
  const handler = functions.get(name) ?? functions.get(name.replaceAll("-", "_"));
  if (!handler) {
    const body = `${basename(file)} has no function \`${name}\`. It has: ${[...functions.keys()].join(", ") || "none"}`;
    return { kind: "error", errorType: "Posthorn.UnknownFunction", body };
  }
  env.AWS_LAMBDA_FUNCTION_NAME = name;
  env.AWS_LAMBDA_LOG_GROUP_NAME = `/aws/lambda/${name}`;
  env._X_AMZN_TRACE_ID = invocation.traceId;
  try {
    return { kind: "response", body: serialize(await call(handler, invocation)) };
  } catch (error) {
    console.error(`${name} failed:`, remedyFor(error) ?? error);
    return { kind: "error", body: describe(error) };
  }
}

/** @param {Function} handler @param {Invocation} invocation */
function call(handler, invocation) {
  const event = JSON.parse(invocation.event);
  return new Promise((resolve, reject) => {
    let isAnswered = false;
    /** @type {(answer: Callback) => Callback} Only the first answer counts. */
    const once = (answer) => (error, result) => {
      if (isAnswered) return;
      isAnswered = true;
      answer(error, result);
    };
    const done = once((error, result) => (error == null ? resolve(result) : reject(error)));
    const callback = once((error, result) => {
      if (error != null) reject(error);
      else if (context.callbackWaitsForEmptyEventLoop) onEmptyEventLoop = () => resolve(result);
      else resolve(result);
    });
    const context = {
      ...identify(invocation),
      callbackWaitsForEmptyEventLoop: true,
      getRemainingTimeInMillis: () => invocation.deadline - Date.now(),
      done,
      succeed: (/** @type {unknown} */ result) => done(null, result),
      fail: (/** @type {unknown} */ error) => done(error ?? "handled"),
    };
    // As at Lambda, a function that never answers returns null.
    onEmptyEventLoop = done;
    try {
      const returned = handler(event, context, callback);
      if (typeof returned?.then === "function") returned.then(context.succeed, context.fail);
      // Lambda accepts a plain result since Node.js 24.
      else if (returned?.constructor === Object) context.succeed(returned);
    } catch (error) {
      callback(error);
    }
  });
}

/** @param {Invocation} invocation */
function identify(invocation) {
  return {
    functionName: env.AWS_LAMBDA_FUNCTION_NAME,
    functionVersion: env.AWS_LAMBDA_FUNCTION_VERSION,
    memoryLimitInMB: env.AWS_LAMBDA_FUNCTION_MEMORY_SIZE,
    logGroupName: env.AWS_LAMBDA_LOG_GROUP_NAME,
    logStreamName: env.AWS_LAMBDA_LOG_STREAM_NAME,
    invokedFunctionArn: invocation.arn,
    awsRequestId: invocation.id,
  };
}

/** @param {unknown} result */
function serialize(result) {
  try {
    return JSON.stringify(result) ?? "null";
  } catch (cause) {
    throw new Error("Unable to stringify response body", { cause });
  }
}

/** @param {any} error */
function describe(error) {
  const isError = types.isNativeError(error) || [error?.name, error?.message, error?.stack].every((part) => typeof part === "string");
  if (!isError) return runtimeError(typeof error, String(error));
  return JSON.stringify({ errorType: error.name, errorMessage: error.message, trace: String(error.stack).split("\n") });
}

/** @param {string} errorType @param {string} errorMessage */
function runtimeError(errorType, errorMessage) {
  return JSON.stringify({ errorType, errorMessage, trace: [] });
}

/** Says what to install if a module is missing. @param {any} error */
function remedyFor(error) {
  if (!["MODULE_NOT_FOUND", "ERR_MODULE_NOT_FOUND"].includes(error?.code)) return undefined;
  const [problem] = error.message.split("\n");
  const missing = /'(.+?)'/.exec(problem)?.[1] ?? "";
  const importer = error.requireStack?.[0] ?? / imported from (\/.+)/.exec(problem)?.[1] ?? file;
  if (/^[./]/.test(missing)) return `cannot find \`${missing}\`, which ${importer} imports. If it is in a layer, add --layer`;
  const project = env.POSTHORN_DEV_PROJECT;
  if (!/^@?aws-sdk(\/|$)/.test(missing)) {
    const ownCode = "If it is your own code, add its --layer, or run the output of your bundler, such as the .zip file in .serverless";
    return `cannot find the package \`${missing}\`: run \`npm install\` in ${project}. ${ownCode}`;
  }
  // One command installs all the packages of the SDK that the file names.
  const packages = new Set(`'${missing}' ${readFileSync(importer, "utf8")}`.match(/(?<=["'])(@aws-sdk\/[\w-]+|aws-sdk)(?=["'/])/g));
  return `Lambda includes the AWS SDK, but here you must install it: run \`npm install --save-dev ${[...packages].join(" ")}\` in ${project}`;
}

/** @param {string} kind @param {string} message @returns {never} */
function stop(kind, message) {
  console.error(message);
  send("POST", "init/error", runtimeError(kind, message));
  process.exit(1);
}

/** Sends a request to the Runtime API. @param {string} method @param {string} path */
function send(method, path, body = "", errorType = "Unhandled") {
  const head = [
    `${method} /2018-06-01/runtime/${path} HTTP/1.1`,
    `Host: ${runtimeApi.host}`,
    `Content-Length: ${Buffer.byteLength(body)}`,
    `Lambda-Runtime-Function-Error-Type: ${errorType}`,
  ];
  channel.write(`${head.join("\r\n")}\r\n\r\n${body}`);
}

/** Waits for a response of the Runtime API. @returns {Promise<{ head: string, body: string }>} */
function receive() {
  return new Promise((resolve) => {
    let bytes = Buffer.alloc(0);
    channel.on("data", function onData(/** @type {Buffer} */ chunk) {
      bytes = Buffer.concat([bytes, chunk]);
      const headEnd = bytes.indexOf("\r\n\r\n");
      if (headEnd < 0) return;
      const head = bytes.toString("utf8", 0, headEnd);
      const body = bytes.subarray(headEnd + 4);
      if (body.length < Number(header(head, "Content-Length"))) return;
      channel.off("data", onData);
      resolve({ head, body: body.toString() });
    });
  });
}

/** @param {string} head @param {string} name */
function header(head, name) {
  return head.split(`\r\n${name}: `)[1]?.split("\r\n")[0] ?? "";
}

/** @param {number} bytes */
function hex(bytes) {
  return randomBytes(bytes).toString("hex");
}
