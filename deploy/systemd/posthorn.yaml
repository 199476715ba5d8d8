# The configuration of a node, for /etc/posthorn/posthorn.yaml. docs/install.md explains it.
#
# All machines can use the same file, if their names end in their number: posthorn-0, posthorn-1, posthorn-2.
node: { id: hostname, data_dir: /var/lib/posthorn/data }
cluster:
  name: chat
  initial_voters:
    - { id: 0, address: "posthorn-{id}.internal:7946" }
    - { id: 1, address: "posthorn-{id}.internal:7946" }
    - { id: 2, address: "posthorn-{id}.internal:7946" }
fabric:
  advertise: "posthorn-{id}.internal:7946"
  ca_file: /etc/posthorn/fabric/ca.pem
  cert_file: /etc/posthorn/fabric/node-{id}.pem
  key_file: /etc/posthorn/fabric/node-{id}.key
edge:
  tls: { cert_file: /etc/posthorn/tls/chat.pem, key_file: /etc/posthorn/tls/chat.key }
api:
  tls: { cert_file: /etc/posthorn/tls/chat.pem, key_file: /etc/posthorn/tls/chat.key }
admin: { listen: "0.0.0.0:9090" }
log: { format: json }
principals:
  backend:
    permissions: ["chat/*/post", "chat/*/get", "chat/*/delete"]
    token_sha256: [SHA256_OF_BACKEND_TOKEN]
  operator:
    permissions: ["*/*/admin", "*/*/*"]
    token_sha256: [SHA256_OF_OPERATOR_TOKEN]
  prometheus:
    permissions: ["*/*/metrics"]
    token_sha256: [SHA256_OF_PROMETHEUS_TOKEN]
api_files: []     # your APIs: files with `apis`, and `domain_names` if you like
