apis:
  chat:
    route_selection_expression: $request.body.action
    authorizers:
      login: { authorizer_uri: authorize, identity_source: [route.request.querystring.token] }
    routes:
      $connect: { target: integrations/backend, authorizer_id: login }
      $disconnect: { target: integrations/backend }
      $default: { target: integrations/backend }
      sendmessage: { target: integrations/backend }
    integrations:
      backend: { integration_type: AWS_PROXY, integration_uri: handler }
    stages:
      dev: { clients: [plain] }
      prod: { clients: [plain] }
