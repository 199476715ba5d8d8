apis:
  app:
    route_selection_expression: $request.body.action
    routes:
      $default: { target: integrations/mirror, route_response_selection_expression: $default }
    integrations:
      mirror: { integration_type: MOCK, mock_response: { echo: true } }
    stages:
      prod:
        clients: [hub]
        history:
          - { groups: "kept-*" }
