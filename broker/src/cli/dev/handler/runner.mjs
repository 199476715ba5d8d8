// @ts-check
// Runs Lambda functions for `posthorn dev`, one invocation at a time. The arguments are the file and, for --function, the handler.
import { randomBytes, randomUUID } from "node:crypto";
import { readFileSync, statSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { createRequire, syncBuiltinESMExports } from "node:module";
import { Socket } from "node:net";
import { basename } from "node:path";
import { createInterface } from "node:readline";
import { pathToFileURL, urlToHttpOptions } from "node:url";
import { types } from "node:util";

/** @typedef {(error?: unknown, result?: unknown) => void} Callback */

const [file, setting] = process.argv.slice(2);
const { env } = process;
const require = createRequire(file);
const channel = new Socket({ fd: 0 }).on("close", () => process.exit());
/** @type {Map<string, number | undefined>} When each required file was last changed. */
const changedAt = new Map();
/** @type {(() => void) | undefined} */
let onEmptyEventLoop;
let isLoaded = false;

process.chdir(env.LAMBDA_TASK_ROOT ?? ".");
env._HANDLER = setting ?? basename(file);
env.AWS_EXECUTION_ENV = `AWS_Lambda_nodejs${parseInt(process.versions.node)}.x`;
env.AWS_LAMBDA_LOG_GROUP_NAME = `/aws/lambda/${env.AWS_LAMBDA_FUNCTION_NAME}`;
env.AWS_LAMBDA_LOG_STREAM_NAME = `${new Date().toISOString().slice(0, 10).replaceAll("-", "/")}/[$LATEST]${hex(16)}`;

process.on("beforeExit", () => onEmptyEventLoop?.());
// The error stays uncaught, because only then Node.js prints the line of a syntax error.
process.on("uncaughtExceptionMonitor", (error, origin) => {
  const isRejection = isLoaded && origin === "unhandledRejection";
  const isSyntax = !isLoaded && error instanceof SyntaxError;
  const kind = isRejection ? "Runtime.UnhandledPromiseRejection" : isSyntax && "Runtime.UserCodeSyntaxError";
  send({ crashed: kind ? runtimeError(kind, String(error)) : describe(error) });
});

if (env.POSTHORN_DEV_EMULATOR) redirectAws(new URL(env.POSTHORN_DEV_EMULATOR), new URL(env.POSTHORN_DEV_NODE ?? ""));
const functions = await load();
isLoaded = true;
hasChangedFile();
send({ returned: "" });
createInterface({ input: channel }).on("line", async (line) => {
  const [name, event, timeoutSeconds] = JSON.parse(line);
  if (hasChangedFile()) return send({ outdated: runtimeError("Runtime.Unknown", "a required file keeps changing") });
  // The event loop can become empty only without the channel.
  channel.unref();
  const outcome = await invoke(name, event, Date.now() + timeoutSeconds * 1000);
  onEmptyEventLoop = undefined;
  channel.ref();
  hasChangedFile();
  send(outcome);
});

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

/** @param {string} name @param {string} event @param {number} deadline */
async function invoke(name, event, deadline) {
  const handler = functions.get(name) ?? functions.get(name.replaceAll("-", "_"));
  if (!handler) return { unknown: `${basename(file)} has no function \`${name}\`. It has: ${[...functions.keys()].join(", ") || "none"}` };
  env.AWS_LAMBDA_FUNCTION_NAME = name;
  env.AWS_LAMBDA_LOG_GROUP_NAME = `/aws/lambda/${name}`;
  env._X_AMZN_TRACE_ID = `Root=1-${Math.floor(Date.now() / 1000).toString(16)}-${hex(12)};Parent=${hex(8)};Sampled=0`;
  try {
    return { returned: serialize(await call(handler, JSON.parse(event || "{}"), deadline)) };
  } catch (error) {
    console.error(`${name} failed:`, remedyFor(error) ?? error);
    return { failed: describe(error) };
  }
}

/** @param {Function} handler @param {unknown} event @param {number} deadline */
function call(handler, event, deadline) {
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
      ...identify(),
      callbackWaitsForEmptyEventLoop: true,
      getRemainingTimeInMillis: () => deadline - Date.now(),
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

function identify() {
  return {
    functionName: env.AWS_LAMBDA_FUNCTION_NAME,
    functionVersion: env.AWS_LAMBDA_FUNCTION_VERSION,
    memoryLimitInMB: env.AWS_LAMBDA_FUNCTION_MEMORY_SIZE,
    logGroupName: env.AWS_LAMBDA_LOG_GROUP_NAME,
    logStreamName: env.AWS_LAMBDA_LOG_STREAM_NAME,
    invokedFunctionArn: `arn:aws:lambda:${env.AWS_REGION}:000000000000:function:${env.AWS_LAMBDA_FUNCTION_NAME}`,
    awsRequestId: randomUUID(),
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
  if (/^[./]/.test(missing)) return `cannot find \`${missing}\`, which ${importer} imports. If it is in a layer, copy it or correct the path`;
  if (!/^@?aws-sdk(\/|$)/.test(missing)) return `cannot find the package \`${missing}\`: run \`npm install\` in ${process.cwd()}`;
  // One command installs all the packages of the SDK that the file names.
  const packages = new Set(`'${missing}' ${readFileSync(importer, "utf8")}`.match(/(?<=["'])(@aws-sdk\/[\w-]+|aws-sdk)(?=["'/])/g));
  return `Lambda includes the AWS SDK, but here you must install it: run \`npm install --save-dev ${[...packages].join(" ")}\` in ${process.cwd()}`;
}

/** @param {string} kind @param {string} message @returns {never} */
function stop(kind, message) {
  console.error(message);
  send({ crashed: runtimeError(kind, message) });
  process.exit(1);
}

/** @param {object} outcome */
function send(outcome) {
  channel.write(JSON.stringify(outcome) + "\n");
}

/** @param {number} bytes */
function hex(bytes) {
  return randomBytes(bytes).toString("hex");
}
