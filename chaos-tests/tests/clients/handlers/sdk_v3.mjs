import { createRequire } from "node:module";

// Only `require` searches NODE_PATH.
const { ApiGatewayManagementApi } = createRequire(import.meta.url)("@aws-sdk/client-apigatewaymanagementapi");

export async function handler({ requestContext: { domainName, stage, connectionId }, body }) {
  const api = new ApiGatewayManagementApi({ endpoint: `https://${domainName}/${stage}` });
  await api.postToConnection({ ConnectionId: connectionId, Data: `posted ${body}` });
  return { body: "returned" };
}
