let release;
const released = new Promise((resolve) => (release = resolve));
// Like a connection to a database, this keeps the event loop alive.
setInterval(() => {}, 60_000);

exports.handler = async ({ body, requestContext }) => {
  console.log("got", body ?? requestContext.routeKey);
  if (body === "throw") throw new Error("out of cheese");
  if (body === "exit") process.exit(7);
  while (body === "spin");
  if (body === "wait") await released;
  if (body === "release") release();
  return { body: body === "pid" ? String(process.pid) : (process.env[body] ?? "first") };
};
