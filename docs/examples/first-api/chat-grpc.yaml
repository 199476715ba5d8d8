apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      $connect: { target: integrations/backend }
      $disconnect: { target: integrations/backend }
      $default: { target: integrations/backend, route_response_selection_expression: $default }
      sendmessage: { target: integrations/backend, route_response_selection_expression: $default }
    integrations:
      backend: { integration_type: GRPC, integration_uri: "http://127.0.0.1:9000" }
    stages:
      dev: { clients: [plain] }
      prod: { clients: [plain] }
