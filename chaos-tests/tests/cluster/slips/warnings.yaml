# The cases of warnings.rs.

an authorizer that no route names:
  api: { authorizers: &asked { a: { authorizer_uri: "http://127.0.0.1:1/" } }, stages: &plain { s: { clients: [plain] } } }
  errors: ["$connect.authorizer_id: has no value, so every client could connect"]
an authorizer beside the one that $connect names:
  api: { authorizers: { a: &server { authorizer_uri: "http://127.0.0.1:1/" }, b: *server }, routes: { $connect: { authorizer_id: b } }, stages: *plain }
  warnings: ["authorizers.a: checks no client"]
an authorizer_id without a value:
  api: { authorizers: *asked, routes: { $connect: { authorizer_id: null } }, stages: *plain }
  errors: ["$connect.authorizer_id: has no value, so every client could connect"]
empty authorizer_ids:
  api: { authorizers: *asked, routes: { $connect: { authorizer_ids: [] } }, stages: *plain }
  errors: ["$connect.authorizer_id: has no value, so every client could connect"]
a route that says that it is open:
  api: { authorizers: *asked, routes: { $connect: { authorization_type: NONE, authorizer_ids: [] } }, stages: *plain }
an authorizer_id without a value and without authorizers:
  api: { routes: { $connect: { authorizer_id: null, api_key_required: true } }, stages: *plain }
  warnings: ["$connect.authorizer_id: has no value"]
a $connect that does nothing:
  api: { routes: { $connect: {} }, stages: *plain }
  errors: ["routes.$connect: has no target and no authorizer"]
a hub that relies on a missing $connect:
  api: { stages: { s: { clients: [hub], hub_authorization: stage } } }
  errors: ["routes.$connect: has no target and no authorizer"]
the target of $connect without a value:
  api: { routes: { $connect: { target: null, authorization_type: NONE } }, stages: *plain }
  errors: ["$connect.target: has no value, so no backend could reject a client"]
api_key_required without a value in another route:
  api: { routes: { my.$connect: { target: integrations/a, api_key_required: null } }, integrations: { a: { integration_type: GRPC, integration_uri: "http://127.0.0.1:1" } }, stages: *plain }
  warnings: ["api_key_required: has no value"]
api_key_required without a value:
  api: { routes: { $connect: { api_key_required: null, authorization_type: NONE } }, stages: *plain }
  errors: ["$connect.api_key_required: has no value"]
scopes that nothing checks:
  api: { authorizers: *asked, routes: { $connect: { authorizer_ids: [a], authorization_scopes: [s] } }, stages: *plain }
  errors: ["authorization_scopes: requires that the route has only authorizers of the type JWT"]
scopes that one of two authorizers would ignore:
  api:
    authorizers:
      a: { authorizer_uri: "http://127.0.0.1:1/" }
      j: { jwt_configuration: { issuer: i, audience: [a], jwks_uri: "https://a.test/" } }
    routes: { $connect: { authorizer_ids: [j, a], authorization_scopes: [s] } }
    stages: *plain
  errors: ["authorization_scopes: requires that the route has only authorizers of the type JWT"]
two issuers whose users may have the same ID:
  api:
    authorizers:
      j: { jwt_configuration: { issuer: i, audience: [a], jwks_uri: "https://a.test/" } }
      k: { jwt_configuration: { issuer: k, audience: [a], jwks_uri: "https://b.test/" } }
    routes: { $connect: { authorizer_ids: [j, k] } }
    stages: *plain
  warnings: ["authorizer_ids: has several issuers"]
scopes of a route and of its authorizer:
  api:
    authorizers: { j: { authorization_scopes: [t], jwt_configuration: { issuer: i, audience: [a], jwks_uri: "https://a.test/" } } }
    routes: { $connect: { authorizer_id: j, authorization_scopes: [s] } }
    stages: *plain
  errors: ["j.authorization_scopes: is also set on the route $connect"]
scopes of a REQUEST authorizer:
  api:
    authorizers: { a: { authorization_scopes: [s], authorizer_uri: "http://127.0.0.1:1/" } }
    routes: { $connect: { authorizer_id: a } }
    stages: *plain
  errors: ["a.authorization_scopes: is only valid with authorizer_type JWT"]
a hub beside an authorizer:
  api: { authorizers: *asked, routes: { $connect: { authorizer_id: a } }, stages: { s: { clients: [hub] } } }
  errors: ["stages.s: must say whether the authorization of $connect applies"]

presence_data without presence:
  api: { stages: { s: { presence_data: [name] } } }
  warnings: ["presence_data: has no effect"]
presence_data that the authorizer drops:
  api:
    routes: &login { $connect: { authorizer_id: a } }
    authorizers: { a: { kept_claims: [email], jwt_configuration: { issuer: "https://a.test", audience: [a] } } }
    stages: { s: { presence: [a], presence_data: [sub, email, name] } }
  warnings: ["presence_data[2]: is not in the authorizer's kept_claims"]
patterns behind wider ones:
  api:
    stages:
      s:
        history: [{ groups: "a?" }, { groups: "a*" }, { groups: "*" }, { groups: "b-*" }, { groups: "c.*" }, { groups: "d**" }, { groups: c.e }]
        observed_presence: ["a-*"]
        presence: [a-1, "*"]
  warnings: ["history[3]: is never", "history[6]: is never", "presence[0]: is never"]

a short RSA key:
  api: { routes: *login, authorizers: { a: { jwt_configuration: { issuer: i, audience: [a], jwks_file: short.json } } }, stages: *plain }
  warnings: ["jwks_file: an RSA key has 1024 bits"]
keys that are not JSON:
  api: { routes: *login, authorizers: { a: { jwt_configuration: { issuer: i, audience: [a], jwks_file: hub.key } } }, stages: *plain }
  errors: ["not a JSON Web Key Set: expected value at line 1 column 1"]
a secret that is short for HS512:
  api:
    routes: *login
    authorizers: { a: { jwt_configuration: { issuer: i, audience: [a], secret_file: hub.key, algorithms: [HS512] } } }
    stages: *plain
  warnings: ["secret_file: the secret has 36 bytes, but HS512 needs 64"]
the same secret for HS256:
  api:
    routes: *login
    authorizers: { a: { jwt_configuration: { issuer: i, audience: [a], secret_file: hub.key, algorithms: [HS256] } } }
    stages: *plain
algorithms without a key:
  api:
    routes: *login
    authorizers: { a: { jwt_configuration: { issuer: i, audience: [a], secret_file: hub.key, algorithms: [RS256] } } }
    stages: *plain
  warnings: ["algorithms: rejects every token"]

permissions that mislead:
  sections:
    principals: { p: { permissions: [dev/d*/post, dve/*/post, dev/prod/get], hub_keys: [{ key_file: hub.key }] } }
  warnings: ["permissions[1]: matches no stage", "permissions[2]: matches no stage"]
a permission for the cluster that names an API:
  sections: { principals: { p: { permissions: [dev/dev/admin], hub_keys: [{ key_file: hub.key }] } } }
  errors: ["permissions[0]: would apply to the whole cluster"]
principals that no one can be:
  sections:
    api: { listen: "127.0.0.1:0" }
    principals: { p: { permissions: ["*/*/*"], token_sha256: [] }, q: { permissions: ["*/*/*"], certificate_names: [q.test] } }
  warnings: ["principals.p: has no credentials", "q.certificate_names: has no effect"]
an API key without a plan:
  sections: { api_keys: { k: { value_file: hub.key } } }
  warnings: ["api_keys.k: is not accepted by any stage"]
an invalid filter of the log:
  sections: { log: { filter: posthorn=loud } }
  errors: [log.filter]

an empty variable for a guard:
  environment: { POSTHORN_FABRIC__CRL_FILE: "" }
  errors: ["fabric.crl_file: has an empty environment variable"]
variables that remove a setting on purpose:
  environment: { POSTHORN_FABRIC__CRL_FILE: "null", POSTHORN_NODE__ZONE: "" }
a variable with single underscores:
  environment: { POSTHORN_EDGE_TLS_CERT_FILE: a.pem, POSTHORN_API_PORT: "tcp://127.0.0.1:1" }
  warnings: ["POSTHORN_EDGE_TLS_CERT_FILE: has no effect: use POSTHORN_EDGE__TLS__CERT_FILE"]
