apis:
  chat:
    route_selection_expression: $request.body.action
    routes:
      $connect: { target: integrations/backend }
      $disconnect: { target: integrations/backend }
      $default: { target: integrations/backend }
      sendmessage: { target: integrations/backend }
    integrations:
      backend: { integration_type: AWS_PROXY, integration_uri: handler }
    stages:
      dev: { clients: [plain] }
      prod: { clients: [plain] }
