// Names Amazon's hosts itself, as version 2 of the SDK does.
const https = require("node:https");

// Even without the redirect, no request may leave this machine.
const lookup = (host, _options, callback) => callback(new Error(`tried to resolve ${host}`));

const post = (host, path, body) => new Promise((resolve, reject) => {
  const options = { host, path, method: "POST", headers: { Host: host }, lookup };
  https.request(options, (response) => response.resume().on("end", resolve)).on("error", reject).end(body);
});

exports.handler = async ({ body: connection }) => {
  await post("dynamodb.us-east-1.amazonaws.com", "/", "{}");
  await post("dev.execute-api.us-east-1.amazonaws.com", `/dev/@connections/${encodeURIComponent(connection)}`, "node");
  return { statusCode: 500, body: "failed on purpose" };
};
