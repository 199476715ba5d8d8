// A Lambda function as it is written for API Gateway, with version 2 of the AWS SDK.
const AWS = require("aws-sdk");

exports.handler = async ({ requestContext: { routeKey, connectionId, domainName, stage }, body }) => {
  if (routeKey === "sendmessage") {
    const api = new AWS.ApiGatewayManagementApi({ endpoint: `${domainName}/${stage}` });
    await api.postToConnection({ ConnectionId: connectionId, Data: `You said: ${JSON.parse(body).message}` }).promise();
  }
  return { statusCode: routeKey === "$default" ? 500 : 200 };
};

exports.authorizer = async ({ queryStringParameters: { token }, methodArn }) => ({
  principalId: "ann",
  policyDocument: { Version: "2012-10-17", Statement: [{ Effect: token === "valid" ? "Allow" : "Deny", Action: "execute-api:Invoke", Resource: methodArn }] },
});
