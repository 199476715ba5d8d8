// @ts-check
// Posts with version 3 of the AWS SDK for JavaScript.
// @ts-ignore: The test installs this package.
const { ApiGatewayManagementApi } = require("@aws-sdk/client-apigatewaymanagementapi");
const { serve } = require("./batches.cjs");

const client = new ApiGatewayManagementApi({ endpoint: `${process.env.ENDPOINT}/dev` });

serve(async ({ connectionId, text }) => {
  try {
    await client.postToConnection({ ConnectionId: connectionId, Data: text });
    return "200";
  } catch (/** @type {any} */ error) {
    return `${error.$metadata?.httpStatusCode ?? -1} ${JSON.stringify(error.message)}`;
  }
});
