# A configuration in which every section differs from that of the plainest node.
node: { id: 0, data_dir: elsewhere }
cluster: { name: other, initial_voters: [{ id: 0, address: "127.0.0.1:7946" }] }
fabric:
  listen: "127.0.0.1:7947"
  advertise: "127.0.0.1:7946"
  ca_file: ca.pem
  cert_file: node.pem
  key_file: node.key
edge: { listen: "127.0.0.1:1" }
api: { listen: "127.0.0.1:2" }
admin: { listen: "127.0.0.1:3" }
drain: { grace_s: 1 }
history: { bytes_max: 100000000 }
integrations: { denied_addresses: [192.0.2.0/24] }
log: { format: json }
tracing: { endpoint: "http://127.0.0.1:4317" }
aws: { region: eu-west-2 }
principals: { app: { permissions: ["*/*/post"], token_sha256: [SHA256_OF_APP_TOKEN] } }
account: { throttling_rate_limit: 10, throttling_burst_limit: 10 }
api_keys: { app: { value_sha256: SHA256_OF_APP_KEY } }
usage_plans: { basic: {} }
apis: { chat: { route_selection_expression: $request.body.action, stages: { prod: {} } } }
domain_names: { chat.example.com: { api_mappings: [{ api_id: chat, stage: prod }] } }
api_files: [more.yaml]
default_api: chat
cell: { id: 1 }
deployed_apis: { shop: {} }
