apis:
  dev:
    route_selection_expression: $request.body.action
    models:
      Payment: { schema: { properties: { amount: { maximum: 100 } } } }
    routes:
      $connect: { target: integrations/proxy }
      note: { target: integrations/notes }
      pay: { target: integrations/proxy, request_models: { $default: Payment } }
      tell: { target: integrations/profile }
      ask: { target: integrations/profile, route_response_selection_expression: $default }
      store: { target: integrations/table }
    integrations:
      proxy: { integration_type: HTTP_PROXY, integration_uri: "{server}/?role=guest" }
      notes:
        integration_type: HTTP
        integration_uri: "{server}/notes"
        template_selection_expression: $request.body.kind
        request_templates:
          raw: '{"user": "ann", "text": "$input.path("$.text")"}'
          escaped: '{"user": "ann", "text": "$util.escapeJavaScript($input.path("$.text"))"}'
          number: '{"user": "ann", "text": $input.path("$.text")}'
          framed: "42['note', {'user': 'ann', 'text': '$input.path('$.text')'}]"
          graphql: '{"query": "mutation { add(n: $input.path("$.text")) }"}'
          partiql: |-
            {"Statement": "DELETE FROM notes WHERE text = '$input.path('$.text')'"}
          replaced: '$input.json("$.note").replace("TEXT", $input.path("$.text"))'
      profile:
        integration_type: HTTP
        integration_uri: "{server}/profile"
        integration_responses:
          $default: { template_selection_expression: \$default, response_templates: { "200": public } }
      table:
        integration_type: AWS
        integration_uri: arn:aws:apigateway:eu-west-1:dynamodb:action/PutItem
    stages: { dev: { clients: [plain] } }
