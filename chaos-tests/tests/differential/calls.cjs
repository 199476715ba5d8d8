// The calls of a backend to a node: HTTP, JSON calls and gRPC. Each returns what a caller can observe.

const { once } = require('node:events');
const fs = require('node:fs');
const http = require('node:http');
const { buffer } = require('node:stream/consumers');
const grpc = require('@grpc/grpc-js');
const protoLoader = require('@grpc/proto-loader');
const { tokens } = require('./configuration.cjs');
const { Inbox } = require('./inbox.cjs');
const { bodyOf } = require('./values.cjs');

/** These only frame a body, or depend on how a socket is reused. */
const TRANSPORT_HEADERS = ['content-length', 'transfer-encoding', 'connection', 'keep-alive', 'date'];

class Calls {
  #agent = new http.Agent({ keepAlive: true, timeout: 2000 });
  #node;
  #stubs;

  constructor(node, services) {
    this.#node = node;
    const options = { 'grpc.enable_retries': 0, 'grpc.enable_http_proxy': 0 };
    const stub = (name) => new services[name](`127.0.0.1:${node.ports.api}`, grpc.credentials.createInsecure(), options);
    const names = ['ConnectionService', 'GroupService', 'AdminService', 'BanService', 'DeploymentService'].filter((name) => name in services);
    this.#stubs = Object.fromEntries(names.map((name) => [name, stub(name)]));
  }

  close() {
    this.#agent.destroy();
    for (const stub of Object.values(this.#stubs)) stub.close();
  }

  /** A header whose value is null is not sent. */
  async http(method, path, { body, headers, listener = 'api' } = {}) {
    const port = this.#node.ports[listener];
    const request = http.request({ host: '127.0.0.1', port, method, path, headers: withCredentials(headers), agent: this.#agent });
    // A node may answer and close before it has read a large body.
    request.on('error', () => {}).end(body === undefined ? undefined : Buffer.from(body));
    const [response] = await once(request, 'response');
    return responseOf(response);
  }

  /** The REST API of the hub `main`. */
  rest(method, operation, { body, headers } = {}) {
    const path = `/api/hubs/main/${operation}${operation.includes('?') ? '&' : '?'}api-version=2024-01-01`;
    return this.http(method, path, { body, headers: { authorization: `Bearer ${tokens.hub(path)}`, ...headers }, listener: 'edge' });
  }

  /** A request that is text or bytes is sent unchanged. */
  json(method, request, headers) {
    const body = typeof request === 'string' || Buffer.isBuffer(request) ? request : JSON.stringify(request);
    const path = `/posthorn.v1.${this.#serviceOf(method) ?? 'GroupService'}/${method}`;
    return this.http('POST', path, { body, headers: { 'content-type': 'application/json', ...headers } });
  }

  async hasJsonCalls() {
    return (await this.json('CountConnections', { audience: audience({}) })).body?.connections !== undefined;
  }

  hasMethod(method) {
    return this.#serviceOf(method) !== undefined;
  }

  grpc(method, request, headers) {
    return new Promise((resolve) => {
      this.#stubs[this.#serviceOf(method)][method](request, metadataOf(headers), (error, body) => {
        resolve({ ...statusOf(error), body: body ?? null });
      });
    });
  }

  /** Returns the call, and an inbox for its responses and its last status. */
  stream(method, ...request) {
    const call = this.#stubs[this.#serviceOf(method)][method](...request, metadataOf());
    const responses = new Inbox();
    call.on('data', (response) => responses.push(response));
    call.on('error', (error) => responses.push(statusOf(error)));
    call.on('end', () => responses.end());
    return { call, responses };
  }

  #serviceOf(method) {
    return Object.keys(this.#stubs).find((name) => method in this.#stubs[name]);
  }
}

function loadServices(folder) {
  const files = fs.readdirSync(`${folder}/posthorn/v1`).map((name) => `posthorn/v1/${name}`);
  const options = { includeDirs: [folder], defaults: true, oneofs: true, longs: String, enums: String, bytes: String };
  return grpc.loadPackageDefinition(protoLoader.loadSync(files, options)).posthorn.v1;
}

function withCredentials(headers) {
  return Object.fromEntries(Object.entries({ authorization: 'Bearer root', ...headers }).filter(([, value]) => value !== null));
}

function metadataOf(headers) {
  const metadata = new grpc.Metadata();
  for (const [name, value] of Object.entries(withCredentials(headers))) metadata.set(name, value);
  return metadata;
}

function statusOf(error) {
  if (!error) return { status: 'OK', reason: null, message: null };
  // In `google.rpc.ErrorInfo`, the reason is followed by the domain.
  const details = error.metadata.get('grpc-status-details-bin')[0]?.toString('latin1');
  return { status: grpc.status[error.code], reason: details?.match(/([A-Z_]+)..posthorn/s)?.[1] ?? null, message: error.details };
}

function headersOf(headers) {
  return Object.fromEntries(Object.entries(headers).filter(([name]) => !TRANSPORT_HEADERS.includes(name)));
}

async function responseOf(response) {
  return { status: response.statusCode, headers: headersOf(response.headers), body: bodyOf(await buffer(response)) };
}

/** Selects connections of the API `main`, unless `members` names another. */
function audience(members) {
  return { apiId: 'main', stage: 'prod', ...members };
}

module.exports = { Calls, audience, headersOf, loadServices, responseOf };
