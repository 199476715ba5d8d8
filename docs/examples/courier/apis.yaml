apis:
  courier:
    authorizers:
      login: { jwt_configuration: { secret_file: login.key, optional_claims: [iss, aud] } }
    integrations:
      backend: { integration_type: GRPC, integration_uri: "http://127.0.0.1:9000" }
    routes:
      $connect: { authorizer_id: login }
      accept: { target: integrations/backend, route_response_selection_expression: $default }
      location: { target: integrations/backend }
    stages:
      prod:
        clients: [hub]
        hub_authorization: stage
        connection_copies: 2
        history:
          - { users: "**", age_max_s: 86400, messages_max: 1000, replay: 1000 }
          - { groups: locations, keep: latest, age_max_s: 300 }
