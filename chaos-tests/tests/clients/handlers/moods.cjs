const { existsSync, writeFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

// Like a connection to a database, this keeps the event loop alive.
setInterval(() => {}, 60_000);
let body;

exports.handler = async (event) => {
  body = event.body;
  console.log("got", body ?? event.requestContext.routeKey);
  if (body === "throw") throw new Error("out of cheese");
  if (body === "exit") process.exit(7);
  while (body === "spin");
  if (body === "release") writeFileSync("released", "");
  while (event.body === "wait" && !existsSync("released")) await sleep(10);
  const answers = { pid: String(process.pid), wait: body, folder: process.cwd() };
  return { body: answers[event.body] ?? process.env[body] ?? "first" };
};
