# Anyone can connect, and gets what is published.
apis:
  orders:
    routes:
      $default: { target: integrations/whoami, route_response_selection_expression: $default }
    integrations:
      whoami: { integration_type: MOCK, mock_response: { body: '{"connectionId":"$context.connectionId"}' } }
    stages:
      prod: { clients: [plain] }
