// @ts-check
// The Lambda functions of the API `chat`: posthorn dev --handler handler.js
// @ts-ignore: `npm install` adds this package.
const { ApiGatewayManagementApi } = require("@aws-sdk/client-apigatewaymanagementapi");

/** @param {{ requestContext: Record<string, string>, body: string }} event */
exports.handler = async (event) => {
  const { routeKey, connectionId, domainName, stage } = event.requestContext;
  console.log(routeKey, connectionId);
  if (routeKey === "$connect" || routeKey === "$disconnect") return { statusCode: 200 };

  const reply = routeKey === "sendmessage" ? `${connectionId} said: ${JSON.parse(event.body).text}` : "unknown action";
  const api = new ApiGatewayManagementApi({ endpoint: `https://${domainName}/${stage}` });
  await api.postToConnection({ ConnectionId: connectionId, Data: reply });
  return { statusCode: 200 };
};

/** @param {{ queryStringParameters: Record<string, string>, methodArn: string }} event */
exports.authorize = async (event) => {
  const Effect = event.queryStringParameters.token === "let-me-in" ? "Allow" : "Deny";
  const Statement = [{ Effect, Action: "execute-api:Invoke", Resource: event.methodArn }];
  return { principalId: "ann", policyDocument: { Version: "2012-10-17", Statement } };
};
