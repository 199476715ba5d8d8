# BACKEND is the URL of a server that replies with the request. The function `silent` returns `{}`.
apis:
  lenient:
    routes: { $connect: { target: integrations/function } }
    integrations:
      function: { integration_type: AWS_PROXY, integration_uri: silent, accept_without_status_code: true }
    stages: { prod: {} }
  strict:
    routes: { $connect: { target: integrations/function } }
    integrations:
      function: { integration_type: AWS_PROXY, integration_uri: silent }
    stages: { prod: {} }
handshakes:
  /lenient/prod: 101
  /strict/prod: 500
replies: {}
