# The data of settings.rs.

# A valid configuration. Each sample replaces some of its sections.
base:
  node: &node { id: 0, data_dir: data }
  cluster: { name: test, initial_voters: [{ id: 0, address: "127.0.0.1:1" }] }
  fabric: &fabric { advertise: "127.0.0.1:1", ca_file: nodes/ca.pem, cert_file: nodes/node-0.pem, key_file: nodes/node-0.key }
  edge: { listen: "127.0.0.1:0" }
  api: { listen: "127.0.0.1:0" }
  apis: { a: { stages: { s: { clients: [plain] } } } }

# Together, they have each section, and an entry in each list and map. None has a warning.
samples:
  - node: *node
    cluster: { name: test, initial_voters: [{ id: 0, address: "127.0.0.1:1" }], peers: ["127.0.0.1:2"] }
    fabric: *fabric
    admin: {}
    drain: {}
    history: {}
    log: {}
    aws: {}
    account: {}
    api_files: [more.yaml]
    default_api: a
    deployed_apis: { b: { backends: ["http://a.test"], functions: [f], aws_services: [sqs] } }
  - edge:
      listen: "127.0.0.1:0"
      balance: {}
      trusted_proxies: [127.0.0.1]
      tls: &tls
        cert_file: nodes/node-0.pem
        key_file: nodes/node-0.key
        more_certificates: [{ cert_file: nodes/node-0.pem, key_file: nodes/node-0.key }]
        clients: { ca_file: nodes/ca.pem }
  - api: { listen: "127.0.0.1:0", tls: *tls }
    principals: { p: { permissions: ["*/*/admin"], certificate_names: [p.test] } }
  - api:
      listen: "127.0.0.1:0"
      kubernetes: { jwks_uri: "https://127.0.0.1:1/keys", ca_file: nodes/ca.pem, token_file: secret }
    principals: { p: { permissions: ["*/*/admin"], service_accounts: [a/p] } }
  - cell: { id: 0, token_file: secret, others: { "1": { url: "https://a.test" } } }
    principals: { p: { permissions: ["*/*/cell"], token_sha256: [SHA256_OF_P_TOKEN] } }
  - integrations: { denied_addresses: [own_listeners] }
    tracing: { endpoint: "http://127.0.0.1:1", headers: { key: { value_file: secret } }, attributes: { a: b } }
    domain_names: { a.test: { tags: { a: b }, api_mappings: [{ api_id: a, stage: s }] } }
  - principals:
      p:
        permissions: [a/s/post]
        token_sha256: [SHA256_OF_P_TOKEN]
        access_keys: [{ access_key_id: p, secret_access_key_file: secret }]
        hub_keys: [{ key_file: secret }]
        service_accounts: [a/p]
        json_web_tokens:
          - claims: { sub: p }
            jwt_configuration: { issuer: i, audience: [a], jwks_file: keys.json, algorithms: [EdDSA], required_claims: { a: b } }
          - scopes: [s]
            jwt_configuration: { issuer: i, audience: [a], jwks_file: keys.json }
  - api_keys: { k: { value_file: secret } }
    usage_plans:
      u:
        api_keys: [k]
        api_stages: [{ api_id: a, stage: s, throttle: { $connect: { rate_limit: 1, burst_limit: 1 } } }]
        throttle: { rate_limit: 1, burst_limit: 1 }
        quota: { limit: 1, period: DAY }
  - apis:
      a:
        routes: { $connect: { authorizer_id: j, authorization_scopes: [s] } }
        authorizers:
          j:
            identity_source: [route.request.header.Authorization]
            kept_claims: [name]
            group_values: [editor]
            jwt_configuration:
              { issuer: i, audience: [a], optional_claims: [iss], secret_file: secret, algorithms: [HS256], required_claims: { a: b } }
        stages:
          s:
            clients: [plain]
            allowed_origins: ["https://a.test"]
            history: [{ groups: a }]
            presence: [a]
            observed_presence: [b]
            presence_data: [name]
  - apis:
      a:
        routes: { $connect: { authorizer_id: j } }
        authorizers: { j: { authorization_scopes: [s], jwt_configuration: { issuer: i, audience: [a], secret_file: secret } } }
        stages: { s: { clients: [plain] } }
  - apis:
      a:
        tags: { a: b }
        routes: { $connect: { authorizer_ids: [r], request_parameters: { route.request.header.a: { required: true } } } }
        authorizers: { r: { authorizer_uri: "http://127.0.0.1:1/", identity_source: [route.request.header.a] } }
        stages:
          s:
            tags: { a: b }
            stage_variables: { a: b }
            connection_throttle: {}
            user_throttle: {}
            default_route_settings: {}
            route_settings: { $connect: {} }
            access_log_settings: { format: $context.requestId }
  - apis:
      a:
        routes: { $connect: { target: integrations/h } }
        integrations:
          h:
            integration_type: HTTP
            integration_uri: "http://127.0.0.1:1/"
            request_parameters: { integration.request.header.a: context.connectionId }
            secret_header_files: { Authorization: token.header }
            request_templates: { $default: a }
            integration_responses:
              $default: { response_templates: { $default: a }, response_parameters: { route.response.header.a: "'a'" } }
          e: { integration_type: HTTP_EVENT, integration_uri: "http://127.0.0.1:1/", signing_secret_files: [secret] }
        stages: { s: {} }
  - apis:
      a:
        routes: { go: { target: integrations/m, route_responses: { $default: {} }, request_models: { $default: M } } }
        integrations: { m: { integration_type: MOCK, mock_response: { body: a } } }
        models: { M: { schema: { type: object } } }
        stages: { s: {} }

# No sample can have these, because each value is an error.
invalid: [".principals.*.json_web_tokens[].jwt_configuration.optional_claims[]"]

# These would let someone in, so a warning is not enough.
errors:
  - null .allowed_origins
  - null .stages.*.clients
  - null .tls.clients
  - null .crl_file
  - null .protocol_version_max
  - null .cell
  - null .policy
  - null .user_claim
  - null,empty .algorithms
  - null .close_when_token_expires
  - null .audience
  - null,empty .audience[]
  - null .required_claims
  - null .required_claims.*
  - null,empty .claims
  - null,empty .scopes
  - null .authorizer_ids
  - empty,unknown .authorizer_id
  - null .authorization_scopes
  - null .signing_secret_files

# The slips that `posthorn check` does not report, by reason.
silent:
  It is a label, or a text that is passed on:
    - null,empty,unknown .*.name
    - null,empty,unknown .version
    - null,empty,unknown .operation_name
    - null,empty,unknown .mock_response.body
    - null,empty,unknown .description
    - empty,unknown .tags.*
    - empty,unknown .attributes.*
    - empty,unknown .stage_variables.*
    - empty,unknown _templates.*
    - empty,unknown .close_reason
    - unknown .service_name
  Only the issuer or the caller knows the right value, and a wrong one lets no one in:
    - unknown .issuer
    - unknown .audience[]
    - unknown _claim
    - unknown claims.*
    - unknown .authorization_scopes[]
    - unknown .group_values[]
    - unknown .scopes[]
    - unknown .access_key_id
    - unknown .certificate_names[]
  The file exists only in the nodes' pods, and without it the token of no service account is accepted:
    - unknown .kubernetes.ca_file
    - unknown .kubernetes.token_file
  The user chooses this name:
    - null,empty,unknown .node.zone
    - null,empty,unknown .api_mapping_key
    - unknown .history[].groups
    - unknown presence[]
    - unknown .data_dir
    - unknown .access_log_settings.destination
    - unknown .aws.region
    - unknown .functions[]
  A constant is a valid expression, which leads to $default:
    - unknown _selection_expression
  Each word can be the name of a module:
    - unknown .log.filter
  Empty has a meaning of its own:
    - empty .allowed_origins # no web page may connect
    - empty .denied_addresses # no address is denied
    - empty .kept_claims # only the claims that name the user are kept
    - empty .authorizers.*.jwt_configuration.issuer # only with `optional_claims`, and then tokens must have none
    - empty .edge.balance
    - empty .mock_response
    - empty .usage_plans.*.throttle
