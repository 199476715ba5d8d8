# BACKEND is the URL of a server that replies with the request. TOKEN is a valid token of the user `ann`.
apis:
  # Stored documents lack the defaults, so a changed default changes their meaning.
  defaults:
    routes:
      echo: { target: integrations/echo, route_response_selection_expression: $default }
      http: { target: integrations/http, route_response_selection_expression: $default }
    integrations:
      echo: { integration_type: MOCK, mock_response: { echo: true } }
      http: { integration_type: HTTP, integration_uri: BACKEND/plain, integration_responses: { $default: {} } }
    stages: { prod: {} }
  shop:
    name: Shop
    description: "Grüße <b>\"1\"</b>"
    tags: { team: "007" }
    route_selection_expression: ${request.body.kind}/${request.body.verb}
    authorizers:
      login:
        identity_source: [route.request.querystring.token]
        close_when_token_expires: true
        groups_claim: groups
        jwt_configuration: { issuer: login, audience: [app], jwks_file: keys.json, leeway_s: 5 }
    models:
      Order:
        schema:
          type: object
          required: [id]
          properties: { id: { type: string, pattern: "^[a-z]+$" }, gift: { enum: [null, true, 1.5] } }
    routes:
      $connect:
        authorizer_id: login
        request_parameters: { route.request.querystring.shop: { required: true } }
      $disconnect: { target: integrations/event }
      $default: { target: integrations/who, route_responses: { $default: {} } }
      order/put: { target: integrations/order, route_responses: { $default: {} }, request_models: { $default: Order } }
      order/proxy: { target: integrations/proxy, route_responses: { $default: {} }, concurrent: true }
      order/event: { target: integrations/event, route_responses: { $default: {} } }
      order/pay: { target: integrations/function, route_responses: { $default: {} } }
      order/queue: { target: integrations/queue, route_responses: { $default: {} } }
      order/grpc: { target: integrations/grpc }
      order/cloud: { target: integrations/cloud }
    integrations:
      who:
        integration_type: MOCK
        request_templates: { $default: '{"statusCode": 200}' }
        integration_responses:
          $default: { response_templates: { $default: "$context.authorizer.principalId $stageVariables.tier" } }
      order:
        integration_type: HTTP
        integration_method: PUT
        integration_uri: "BACKEND/${stageVariables.tier}/{id}"
        timeout_in_millis: none
        request_parameters:
          integration.request.path.id: route.request.body.id
          integration.request.querystring.key: "'fixed'"
        request_templates: { $default: "#foreach($n in [1..2])$n#end $input.path('$.id')" }
        integration_responses:
          /4\d\d/: { response_templates: { $default: no such order } }
          $default: {}
      proxy: { integration_type: HTTP_PROXY, integration_uri: BACKEND/proxy, concurrency_max: 8, queue_max: 16 }
      event: { integration_type: HTTP_EVENT, integration_uri: BACKEND/events, signing_secret_files: [events.key] }
      function: { integration_type: AWS_PROXY, integration_uri: "pay-${stageVariables.tier}" }
      queue:
        integration_type: AWS
        integration_uri: arn:aws:apigateway:us-east-1:sqs:path/000000000000/orders
        integration_responses: { $default: {} }
      grpc: { integration_type: GRPC, integration_uri: BACKEND }
      cloud: { integration_type: CLOUD_EVENT, integration_uri: BACKEND/cloud }
    stages:
      prod:
        stage_variables: { tier: gold }
        clients: [plain, hub, sse]
        hub_authorization: stage
        allowed_origins: ["https://*.example.com"]
        connection_copies: 2
        history: [{ groups: "order.*", age_max_s: 60, replay: 5 }, { groups: prices, keep: latest }]
        presence: [lobby]
        access_log_settings: { format: $context.requestId }
      dev:
        stage_variables: { tier: "010" }
        clients: [plain]
        binary_messages: refuse
        route_settings: { order/pay: { throttling_rate_limit: 0, throttling_burst_limit: 0 } }
handshakes:
  /client/hubs/defaults: 401
  /shop/prod?shop=a: 401
  /shop/prod?token=TOKEN: 400
  /client/hubs/shop?shop=a&token=TOKEN: 101
  /client/hubs/shop.dev?shop=a&token=TOKEN: 403
replies:
  /defaults/prod:
    - [{ action: echo }, '{"action":"echo"}']
    - [{ action: http }, 'POST /plain {"action":"http"}']
    - [{ action: other }, '{"message": "Forbidden"']
  /shop/prod?shop=a&token=TOKEN:
    - [{}, ann gold]
    - [{ kind: order, verb: put, id: tea, gift: null }, "PUT /gold/tea?key=fixed 12 tea"]
    - [{ kind: order, verb: put, id: missing }, no such order]
    - [{ kind: order, verb: put, id: "7" }, '{"message" : "Bad request body"']
    - [{ kind: order, verb: proxy }, 'POST /proxy {"kind":"order","verb":"proxy"}']
    - [{ kind: order, verb: event }, "signed POST /events {"]
    - [{ kind: order, verb: pay }, POST /2015-03-31/functions/pay-gold/invocations]
    - [{ kind: order, verb: queue }, POST /000000000000/orders]
  /shop/dev?shop=a&token=TOKEN:
    - [{}, ann 010]
    - [{ kind: order, verb: pay }, '{"message": "Too Many Requests"']
