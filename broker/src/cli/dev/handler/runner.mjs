// @ts-check
// A client of Lambda's Runtime API that runs functions for `posthorn dev`, one invocation at a time.
// The arguments are the file and, for --function, the handler.
// It follows Lambda's current runtime, unless AWS_EXECUTION_ENV names one before Node.js 24. Only those have callbacks.
import { randomBytes } from "node:crypto";
import { once as nextEvent } from "node:events";
import { existsSync, readFileSync, statSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import Module, { createRequire, syncBuiltinESMExports } from "node:module";
import { connect } from "node:net";
import { basename, join } from "node:path";
import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";
import { setImmediate as nextTurn } from "node:timers/promises";
import { pathToFileURL, urlToHttpOptions } from "node:url";
import { types } from "node:util";

/** @typedef {(error?: unknown, result?: unknown) => void} Callback */
/** @typedef {{ id: string, arn: string, deadline: number, traceId: string, event: string }} Invocation */

const NO_CALLBACKS =
  "Lambda has no callbacks since Node.js 24: return the result or a promise. For an older runtime, add --env AWS_EXECUTION_ENV=AWS_Lambda_nodejs22.x";
// Libraries set this mark themselves, so it must be Lambda's.
const STREAMING = Symbol.for("aws.lambda.runtime.handler.streaming");

const [file, setting] = process.argv.slice(2);
const { env } = process;
const declaredVersion = /^AWS_Lambda_nodejs(\d+)/.exec(env.AWS_EXECUTION_ENV ?? "")?.[1];
const hasCallbacks = Number(declaredVersion) < 24;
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
if (!declaredVersion) env.AWS_EXECUTION_ENV = `AWS_Lambda_nodejs${parseInt(process.versions.node)}.x`;
env.AWS_LAMBDA_LOG_STREAM_NAME = `${new Date().toISOString().slice(0, 10).replaceAll("-", "/")}/[$LATEST]${hex(16)}`;

process.on("beforeExit", () => onEmptyEventLoop?.());
// The error stays uncaught, because only then Node.js prints the line of a syntax error.
process.on("uncaughtExceptionMonitor", (error, origin) => {
  let kind;
  if (!isLoaded) kind = error instanceof SyntaxError && "Runtime.UserCodeSyntaxError";
  else if (!hasCallbacks) kind = "Runtime.ExitError";
  else if (origin === "unhandledRejection") kind = "Runtime.UnhandledPromiseRejection";
  const body = kind ? runtimeError(kind, String(error)) : describe(error);
  // The function's own listener may keep the process alive, but the invocation will never end.
  if (errorPath) send("POST", errorPath, body, "Posthorn.Crashed");
});

if (env.POSTHORN_DEV_EMULATOR) redirectAws(new URL(env.POSTHORN_DEV_EMULATOR), new URL(env.POSTHORN_DEV_NODE ?? ""));
if (env.POSTHORN_DEV_LAYERS) importFromLayers(env.POSTHORN_DEV_LAYERS.split(":"));
if (!["1", "true"].includes(env.AWS_LAMBDA_NODEJS_NO_GLOBAL_AWSLAMBDA ?? "")) offerStreaming();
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
  const urls = places.map(([prefix, folder]) => [`${prefix}/`, `${pathToFileURL(folder)}/`]);
  // Node.js has had this function since 22.15.
  Module.registerHooks?.({
    resolve(name, context, next) {
      if (name.startsWith(".") || !context.conditions.includes("import")) return next(name, context);
      const attempts = urls.map(([prefix, url]) => [name.startsWith(prefix) ? url + name.slice(prefix.length) : name, url]);
      let firstError;
      for (const [specifier = name, parentURL] of [[name, context.parentURL], ...attempts]) {
        try {
          return next(specifier, { ...context, parentURL });
        } catch (error) {
          firstError ??= error;
        }
      }
      throw firstError;
    },
  });
}

/** Defines Lambda's global object, with which a function writes its result to a stream. */
function offerStreaming() {
  const streamifyResponse = (/** @type {Function} */ handler) => Object.assign(handler, { [STREAMING]: "response" });
  /** @type {(stream: PassThrough, head: unknown) => PassThrough} Eight zero bytes separate the head from the body. */
  const from = (stream, head) => {
    stream.write(JSON.stringify(head) + "\0".repeat(8));
    return stream;
  };
  Object.assign(globalThis, { awslambda: { streamifyResponse, HttpResponseStream: { from } } });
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
  if (setting?.includes("..")) stop("Runtime.MalformedHandlerName", `Lambda rejects a handler with two dots, such as ${setting}: change FOLDER instead`);
  const module = await import(pathToFileURL(file).href).catch((error) => {
    const remedy = remedyFor(error);
    if (!remedy) throw error;
    return stop("Runtime.ImportModuleError", remedy);
  });
  const commonJs = require.cache[require.resolve(file)]?.exports;
  if (setting) {
    const keys = basename(setting).split(".").slice(1);
    // The current runtime imports every file, and does not look into functions.
    const find = (/** @type {any} */ root) => keys.reduce((part, key) => (hasCallbacks || typeof part === "object" ? part?.[key] : undefined), root);
    const handler = hasCallbacks ? find(commonJs ?? module) : find(module) || find(module.default);
    if (typeof handler !== "function") stop("Runtime.HandlerNotFound", `${file} exports no function \`${keys.join(".")}\`: check HANDLER`);
    if (hasRejectedCallback(handler)) stop("Runtime.CallbackHandlerDeprecated", `${setting} has a third parameter. ${NO_CALLBACKS}`);
    console.log(`loaded ${setting}`);
    return new Map([[env.AWS_LAMBDA_FUNCTION_NAME, handler]]);
  }
  const exported = Object.entries(commonJs ? { default: commonJs, ...commonJs } : { ...module.default, ...module });
  const found = new Map(exported.filter(([, value]) => typeof value === "function"));
  console.log(`loaded functions: ${[...found.keys()].join(", ") || "none"}`);
  return found;
}

/** @param {Function} handler */
function hasRejectedCallback(handler) {
  return !hasCallbacks && handler.length >= 3 && !(STREAMING in handler);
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
    if (hasRejectedCallback(handler)) throw namedError("Runtime.CallbackHandlerDeprecated", `${name} has a third parameter. ${NO_CALLBACKS}`);
    const run = STREAMING in handler ? callWithStream : hasCallbacks ? callWithCallback : call;
    return { kind: "response", body: await run(handler, JSON.parse(invocation.event), contextOf(invocation)) };
  } catch (error) {
    console.error(`${name} failed:`, remedyFor(error) ?? error);
    if (error instanceof TypeError && /\.(succeed|fail|done) is not a function/.test(error.message)) console.error(NO_CALLBACKS);
    return { kind: "error", body: describe(error) };
  }
}

/** @param {Function} handler @param {unknown} event @param {object} context */
async function call(handler, event, context) {
  const result = await settled(handler(event, context));
  // As at Lambda, a rejection that nobody handles has time to end the process.
  await nextTurn();
  return serialize(result);
}

/** The Invoke API returns the whole stream at once. @param {Function} handler @param {unknown} event @param {object} context */
async function callWithStream(handler, event, context) {
  const stream = Object.assign(new PassThrough(), { setContentType() {} });
  // Lambda accepts any value, and writes it as JSON.
  const write = /** @type {Function} */ (stream.write.bind(stream));
  stream.write = (/** @type {unknown} */ chunk, /** @type {unknown[]} */ ...rest) =>
    write(typeof chunk === "string" || chunk instanceof Uint8Array ? chunk : JSON.stringify(chunk), ...rest);
  const returned = handler(event, stream, context);
  if (typeof returned?.then !== "function") throw new Error("a function that streams its result must be async");
  const [body] = await settled(Promise.all([text(stream), returned]));
  return body;
}

/** Waits for a result. Fails if nothing is left that could produce it, because Lambda's process then exits. @param {any} result */
function settled(result) {
  return new Promise((resolve, reject) => {
    onEmptyEventLoop = () => reject(namedError("Runtime.ExitError", "the function waits for a promise or a stream that can never end"));
    Promise.resolve(result).then(resolve, reject);
  });
}

/** Calls a function as the runtimes before Node.js 24 do. @param {Function} handler @param {unknown} event @param {object} basics */
function callWithCallback(handler, event, basics) {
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
      ...basics,
      callbackWaitsForEmptyEventLoop: true,
      done,
      succeed: (/** @type {unknown} */ result) => done(null, result),
      fail: (/** @type {unknown} */ error) => done(error ?? "handled"),
    };
    // As at Lambda, a function that never answers returns null.
    onEmptyEventLoop = done;
    try {
      const returned = handler(event, context, callback);
      if (typeof returned?.then === "function") returned.then(context.succeed, context.fail);
    } catch (error) {
      callback(error);
    }
  }).then(serialize);
}

/** @param {Invocation} invocation */
function contextOf(invocation) {
  return {
    functionName: env.AWS_LAMBDA_FUNCTION_NAME,
    functionVersion: env.AWS_LAMBDA_FUNCTION_VERSION,
    memoryLimitInMB: env.AWS_LAMBDA_FUNCTION_MEMORY_SIZE,
    logGroupName: env.AWS_LAMBDA_LOG_GROUP_NAME,
    logStreamName: env.AWS_LAMBDA_LOG_STREAM_NAME,
    invokedFunctionArn: invocation.arn,
    awsRequestId: invocation.id,
    xRayTraceId: hasCallbacks ? undefined : invocation.traceId,
    getRemainingTimeInMillis: () => invocation.deadline - Date.now(),
  };
}

/** @param {unknown} result */
function serialize(result) {
  try {
    return JSON.stringify(result) ?? "null";
  } catch (cause) {
    throw namedError(hasCallbacks ? "Error" : "Runtime.JSONStringifyError", "Unable to stringify response body", cause);
  }
}

/** @param {string} name @param {string} message @param {unknown} [cause] */
function namedError(name, message, cause) {
  return Object.assign(new Error(message, cause ? { cause } : {}), { name });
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
