// The configuration of both nodes, and tokens that it accepts. Each API has the stage `prod`.

const crypto = require('node:crypto');

const HUB_KEY = 'h'.repeat(40);
const LOGIN_SECRET = 'l'.repeat(40);
const LOGIN_KEYS = crypto.generateKeyPairSync('rsa', { modulusLength: 2048 });
const ISSUER = 'https://login.test';
/** Fixed, so that both nodes get the same tokens. */
const EXPIRY = 4102444800;

const FILES = {
  'hub.key': HUB_KEY,
  'login.key': LOGIN_SECRET,
  'events.key': `whsec_${'QUJD'.repeat(8)}`,
  'login.jwks': JSON.stringify({ keys: [{ ...LOGIN_KEYS.publicKey.export({ format: 'jwk' }), kid: 'one', alg: 'RS256' }] }),
};

/** These APIs have settings that older releases reject. Give a new setting a new API. */
const NEWER_APIS = ['latest', 'signed', 'limited', 'deployed', 'function'];

const TWO_WAY = { route_response_selection_expression: '$default' };

function configuration(ports, backendPorts, newerApis) {
  const at = (port) => `127.0.0.1:${port}`;
  const principal = (token, ...permissions) => ({ permissions, token_sha256: [crypto.createHash('sha256').update(token).digest('hex')] });
  const isUsed = ([name]) => !NEWER_APIS.includes(name) || newerApis.includes(name);
  const hasGrant = newerApis.includes('deployed');
  return {
    node: { id: 0, data_dir: 'data' },
    cluster: {
      name: 'test',
      initial_voters: [{ id: 0, address: at(ports.fabric) }],
      // A busy machine must not cost the node its lease.
      lease_ms: 30_000,
      node_timeout_ms: 45_000,
      // A snapshot comes at a random moment.
      snapshot_entries: 1_000_000,
    },
    fabric: {
      listen: at(ports.fabric),
      advertise: at(ports.fabric),
      ca_file: 'certs/nodes/ca.pem',
      cert_file: 'certs/nodes/node-0.pem',
      key_file: 'certs/nodes/node-0.key',
    },
    edge: { listen: at(ports.edge) },
    api: { listen: at(ports.api) },
    admin: { listen: at(ports.admin) },
    ...(newerApis.includes('function') && { aws: { endpoint: `http://${at(backendPorts.http)}` } }),
    principals: {
      root: { ...principal('root', '*/*/*', '*/*/admin'), hub_keys: [{ key_file: 'hub.key' }] },
      reader: principal('reader', 'main/prod/get', 'main/prod/list'),
      stranger: principal('stranger', 'cloud/*/*'),
      ...(hasGrant && { deployer: principal('deployer', '*/*/deploy') }),
    },
    ...(hasGrant && { deployed_apis: { deployed: {} } }),
    apis: Object.fromEntries(Object.entries(apis(`http://${at(backendPorts.http)}`, `http://${at(backendPorts.grpc)}`)).filter(isUsed)),
  };
}

function apis(http, grpc) {
  const event = (kind) => ({ integration_type: 'HTTP_EVENT', integration_uri: `${http}/${kind}` });
  const jwt = { issuer: ISSUER, audience: ['app'], jwks_file: 'login.jwks' };
  const identity_source = ['route.request.header.Authorization'];
  const secret = { secret_file: 'login.key', optional_claims: ['iss', 'aud'], required_claims: { plan: 'pro' }, user_claim: 'email' };
  const history = [
    { groups: 'history-*', messages_max: 5 },
    { groups: 'replay-*', replay: 2 },
    { groups: 'long-*' },
    { users: 'history-*' },
  ];
  const notifications = Object.fromEntries(['$connected', '$joined', '$left'].map((key) => [key, { target: 'integrations/message' }]));
  return {
    main: api(event, { stage: { history, presence: ['presence-*'], observed_presence: ['observed-*'] } }),
    listed: api(event, { stage: { clients: ['plain'], allowed_origins: ['https://app.test'], binary_messages: 'refuse' } }),
    notified: api(event, { routes: notifications }),
    cloud: api((kind) => ({ integration_type: 'CLOUD_EVENT', integration_uri: `${http}/${kind}/{hub}/{event}` })),
    grpc: api(() => ({ integration_type: 'GRPC', integration_uri: grpc })),
    proxy: api(event, { integrations: { message: { integration_type: 'HTTP_PROXY', integration_uri: `${http}/message` } } }),
    refusing: api(event, { integrations: { mayJoin: { integration_type: 'MOCK', mock_response: { body: '{"allow":false}' } } } }),
    mapped: api(event, mappings(http)),
    login: guarded(event, 'JWT', { authorizer_type: 'JWT', identity_source, jwt_configuration: jwt, groups_claim: 'teams' }),
    asking: guarded(event, 'CUSTOM', { authorizer_type: 'REQUEST', identity_source, authorizer_uri: `${http}/authorizer` }),
    latest: api(event, {
      stage: { history: [{ groups: 'values-*', keep: 'latest', keys_max: 3 }, ...history], presence: ['presence-*'], presence_data: ['name'] },
    }),
    limited: api(event, {
      stage: {
        history: [{ groups: 'values-*', keep: 'latest' }, ...history],
        connection_throttle: { throttling_rate_limit: 0.001, throttling_burst_limit: 2 },
      },
    }),
    function: api((kind) => ({ integration_type: 'AWS_PROXY', integration_uri: kind, accept_without_status_code: kind === 'connect' })),
    signed: guarded((kind) => ({ ...event(kind), signing_secret_files: ['events.key'] }), 'JWT', {
      jwt_configuration: secret,
      groups_claim: 'realm.teams',
      kept_claims: ['name'],
    }),
  };
}

/** `integration` gives the integration for a kind of event. The route `sync` is no MOCK, which would answer before its turn. */
function api(integration, { routes, integrations, stage, ...more } = {}) {
  return {
    route_selection_expression: '$request.body.action',
    routes: {
      $connect: { target: 'integrations/connect' },
      $disconnect: { target: 'integrations/disconnect' },
      $mayJoin: { target: 'integrations/mayJoin' },
      $default: { target: 'integrations/message', ...TWO_WAY },
      oneWay: { target: 'integrations/message' },
      sync: { target: 'integrations/sync', ...TWO_WAY },
      ...routes,
    },
    integrations: {
      ...Object.fromEntries(['connect', 'disconnect', 'mayJoin', 'message', 'sync'].map((kind) => [kind, integration(kind)])),
      ...integrations,
    },
    stages: { prod: { clients: ['plain', 'hub', 'sse'], stage_variables: { colour: 'red' }, ...stage } },
    ...more,
  };
}

function guarded(integration, authorization_type, authorizer) {
  return api(integration, {
    routes: { $connect: { target: 'integrations/connect', authorization_type, authorizer_id: 'guard' } },
    authorizers: { guard: authorizer },
    stage: { hub_authorization: 'stage' },
  });
}

/** Routes with API Gateway's templates, parameters and models. */
function mappings(http) {
  const mocked = (template) => ({
    integration_type: 'MOCK',
    request_templates: { $default: '{"statusCode":200}' },
    integration_responses: { $default: { response_templates: { $default: template } } },
  });
  const templated = (template) => ({
    integration_type: 'HTTP',
    integration_uri: `${http}/message`,
    request_parameters: { 'integration.request.header.x-id': 'context.connectionId' },
    request_templates: { $default: template },
    integration_responses: {
      $default: {},
      '/4\\d\\d/': { response_templates: { $default: `refused: $input.path('$.value')` } },
    },
  });
  const integrations = {
    context: mocked('$context.routeKey $context.eventType $context.stage $stageVariables.colour $context.unknown'),
    json: templated(`{"value":$input.json('$.value')}`),
    path: templated(`#set($v = $input.path('$.value'))$v|$!v|$v.size()|#if($v)yes#{else}no#end|#foreach($e in $v)[$e]#end`),
    util: templated(`#set($v = $input.path('$.value'))$util.escapeJavaScript($v)|$util.urlEncode($v)|$util.base64Encode($v)`),
  };
  const routes = Object.fromEntries(Object.keys(integrations).map((key) => [key, { target: `integrations/${key}`, ...TWO_WAY }]));
  routes.model = { target: 'integrations/echo', request_models: { $default: 'Text' }, ...TWO_WAY };
  integrations.echo = { integration_type: 'MOCK', mock_response: { echo: true } };
  const schema = { type: 'object', required: ['value'], properties: { value: { type: 'string', maxLength: 20 } } };
  return { routes, integrations, models: { Text: { schema } } };
}

function jwt(header, claims, sign) {
  const text = [header, { exp: EXPIRY, ...claims }].map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
  return `${text}.${sign(text).toString('base64url')}`;
}

function hmacToken(key, claims) {
  return jwt({ alg: 'HS256', typ: 'JWT' }, claims, (text) => crypto.createHmac('sha256', key).update(text).digest());
}

const tokens = {
  /** For a hub's client, or for a call at `/api/hubs`. */
  hub: (path, claims) => hmacToken(HUB_KEY, { aud: `http://hub.test${path}`, ...claims }),
  signed: (claims) => hmacToken(LOGIN_SECRET, { plan: 'pro', ...claims }),
  login: (claims, header) =>
    jwt({ alg: 'RS256', kid: 'one', ...header }, { iss: ISSUER, aud: 'app', ...claims }, (text) =>
      crypto.sign('sha256', Buffer.from(text), LOGIN_KEYS.privateKey),
    ),
};

module.exports = { FILES, NEWER_APIS, configuration, tokens };
