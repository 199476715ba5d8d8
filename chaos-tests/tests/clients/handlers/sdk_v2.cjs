const AWS = require("aws-sdk");

exports.handler = ({ requestContext: { domainName, stage, connectionId }, body }, _context, callback) => {
  const api = new AWS.ApiGatewayManagementApi({ endpoint: domainName + "/" + stage });
  api.postToConnection({ ConnectionId: connectionId, Data: `posted ${body}` }, (error) => callback(error, { body: "returned" }));
};
