apis:
  greeting:
    routes:
      $default: { target: integrations/reply, route_response_selection_expression: $default }
    integrations:
      reply: { integration_type: MOCK, mock_response: { body: hello } }
    stages:
      dev: { clients: [plain] }
      prod: { clients: [plain] }
