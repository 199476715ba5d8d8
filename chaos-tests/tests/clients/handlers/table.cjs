// Each function must have the same outcome under `posthorn dev` as under AWS's runtime client.
const later = (action) => setTimeout(action, 20);

exports.echo = async (event) => event;
exports.nothing = async () => {};
exports.default = async () => "default";
exports.values = async () => ({ date: new Date(0), bytes: Buffer.from("é"), nan: NaN, absent: undefined, half: "\ud800" });
exports.bigint = async () => ({ count: 1n });
exports.promise = () => Promise.resolve(1);
exports.unsettled = async () => await new Promise(() => {});
exports.throws = async () => JSON.parse("null").field;
exports.throwsAtOnce = () => new Array(-1);
exports.throwsLater = () => void later(() => new Array(-1));
exports.rejectsString = () => Promise.reject("no");
exports.rejectsObject = () => Promise.reject({ statusCode: 403 });
exports.rejectsNothing = () => Promise.reject();
exports.rejectsUnhandled = () => void Promise.reject(new Error("lost"));
exports.silent = () => {};
exports.plain = () => ({ statusCode: 200 });
exports.text = () => "text";
exports.instance = () => new (class { statusCode = 200; })();
exports.bare = () => later(() => {}) && Object.assign(Object.create(null), { statusCode: 200 });
exports.streams = globalThis.awslambda.streamifyResponse(async (event, stream, context) => {
  stream.setContentType("text/plain");
  stream.write({ count: event.count, name: context.functionName });
  stream.end(event.body);
});
exports.callback = (_event, _context, callback) => void later(() => callback(null, 1));
exports.callbackError = (_event, _context, callback) => callback("Unauthorized");
exports.callbackTwice = (_event, _context, callback) => void [callback(null, 1), callback(null, 2)];
exports.callbackInAsync = async (_event, _context, callback) => void callback(null, 1);
exports.callbackWaits = (_event, _context, callback) => {
  const result = { isPosted: false };
  later(() => (result.isPosted = true));
  callback(null, result);
};
exports.callbackDoesNotWait = (_event, context, callback) => {
  context.callbackWaitsForEmptyEventLoop = false;
  exports.callbackWaits(null, context, callback);
};
exports.succeed = (_event, context) => exports.callbackWaits(null, context, (_error, result) => context.succeed(result));
exports.fail = (_event, context) => context.fail(new TypeError("no"));
exports.done = (_event, context) => context.done(null, 1);
exports.context = async (_event, context) => {
  const defined = Object.entries(context).filter(([, value]) => value !== undefined);
  const { functionName, functionVersion, memoryLimitInMB, logGroupName } = context;
  const hasTime = context.getRemainingTimeInMillis() > 1000;
  return [defined.map(([key, value]) => `${key}: ${typeof value}`).sort(), functionName, functionVersion, memoryLimitInMB, logGroupName, hasTime];
};
