apis:
  chat:
    route_selection_expression: $request.body.action
    authorizers:
      login:
        identity_source: [route.request.header.Authorization, route.request.subprotocol.bearer]
        jwt_configuration:
          issuer: "https://login.example.com/"
          audience: [chat]
          secret_file: login.key
    routes:
      $connect: { target: integrations/backend, authorizer_id: login }
      $disconnect: { target: integrations/backend }
      $default: { target: integrations/backend, route_response_selection_expression: $default }
      sendmessage: { target: integrations/backend, route_response_selection_expression: $default }
    integrations:
      backend: { integration_type: GRPC, integration_uri: "http://${stageVariables.host}:9000" }
    stages:
      dev: { clients: [plain], stage_variables: { host: 127.0.0.1 } }
      prod: { clients: [plain], stage_variables: { host: backend } }
