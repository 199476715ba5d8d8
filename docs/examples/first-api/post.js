// @ts-check
// Sends a message to a client by gRPC: node post.js CONNECTION_ID TEXT
const { promisify } = require("node:util");
// @ts-ignore: `npm install` adds this package.
const grpc = require("@grpc/grpc-js");
// @ts-ignore: `npm install` adds this package.
const loader = require("@grpc/proto-loader");

/** @param {string} connectionId @param {string} text */
async function post(connectionId, text) {
  const proto = loader.loadSync("posthorn/v1/connection_service.proto", { includeDirs: [`${__dirname}/../../../proto`] });
  const { ConnectionService } = grpc.loadPackageDefinition(proto).posthorn.v1;
  const node = new ConnectionService("127.0.0.1:8101", grpc.credentials.createInsecure());
  await promisify(node.PostToConnection).call(node, { connectionId, text });
}

post(process.argv[2], process.argv[3]).then(
  () => console.log("accepted"),
  (error) => {
    console.error(error.message);
    process.exitCode = 1;
  },
);
