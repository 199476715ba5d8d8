# The nodes of compose.yaml. For development only: nothing here needs a secret.
node: { id: hostname, data_dir: /var/lib/posthorn/data }
cluster:
  name: dev
  initial_voters:
    - { id: 0, address: "node-0:7946" }
    - { id: 1, address: "node-1:7946" }
    - { id: 2, address: "node-2:7946" }
fabric:
  advertise: "node-{id}:7946"
  ca_file: /certificates/certs/nodes/ca.pem
  cert_file: /certificates/certs/nodes/node-{id}.pem
  key_file: /certificates/certs/nodes/node-{id}.key
edge: { listen: "0.0.0.0:8080", insecure: true }
api: { listen: "0.0.0.0:8081", insecure: true, allow_anonymous: true }
admin: { listen: "0.0.0.0:9090", allow_anonymous: true, console: true }
# The proxy needs a second to notice that a node shuts down.
drain: { grace_s: 2, window_s: 1, disconnect_timeout_s: 5 }
principals:
  dev: { permissions: ["*/*/*"], hub_keys: [{ key_env: HUB_KEY }] }
apis:
  dev:
    route_selection_expression: $request.body.action
    routes:
      $default: { target: integrations/echo, route_response_selection_expression: $default }
      whoami: { target: integrations/whoami, route_response_selection_expression: $default }
    integrations:
      echo: { integration_type: MOCK, mock_response: { echo: true } }
      whoami: { integration_type: MOCK, mock_response: { body: '{"connectionId":"$context.connectionId"}' } }
    stages:
      dev:
        clients: [plain, hub, sse]
        connection_copies: 2
        history: [{ groups: "history-*" }]
        allowed_origins: ["http://localhost:*", "http://127.0.0.1:*"]
