// A backend for HTTP and gRPC that records its events, and replies as the current step says.

const { once } = require('node:events');
const http = require('node:http');
const { buffer } = require('node:stream/consumers');
const { promisify } = require('node:util');
const grpc = require('@grpc/grpc-js');
const { headersOf } = require('./calls.cjs');
const { SENTINEL } = require('./clients.cjs');
const { Inbox } = require('./inbox.cjs');
const { bodyOf } = require('./values.cjs');

class Backend {
  /** `{ status, headers, body }` by the kind of event: `connect`, `message`, `mayJoin` or `authorizer`. The default is an empty 200. */
  replies = {};
  /** All but disconnects, which can arrive during a later step. */
  events = new Inbox();
  disconnects = new Inbox();
  lastConnectionId;

  static async start(services) {
    const backend = new Backend();
    // Only the node ends connections, so that none ends under a request.
    backend.http = http.createServer({ keepAliveTimeout: 0, maxHeaderSize: 1 << 20 }, (...exchange) => backend.#onHttp(...exchange));
    await once(backend.http.listen(0, '127.0.0.1'), 'listening');
    backend.grpc = new grpc.Server();
    backend.grpc.addService(services.IntegrationService.service, { HandleEvent: (...exchange) => backend.#onGrpc(...exchange) });
    const port = await promisify(backend.grpc.bindAsync).call(backend.grpc, '127.0.0.1:0', grpc.ServerCredentials.createInsecure());
    backend.ports = { http: backend.http.address().port, grpc: port };
    return backend;
  }

  reset() {
    this.replies = {};
    this.events.take();
  }

  stop() {
    this.http.close();
    this.grpc.forceShutdown();
  }

  async #onHttp(request, response) {
    const event = { method: request.method, url: request.url, headers: headersOf(request.headers), body: bodyOf(await buffer(request)) };
    const connectionId = event.body?.requestContext?.connectionId ?? request.headers['ce-connectionid'];
    const functionName = request.url.match(/^\/2015-03-31\/functions\/(\w+)\/invocations$/)?.[1];
    if (functionName) return this.#onInvocation(functionName, connectionId, event, response);
    const { status = 200, headers = {}, body = '' } = this.#onEvent(request.url.split('/')[1], connectionId, event);
    response.writeHead(status, headers).end(Buffer.from(body));
  }

  /** Lambda's Invoke API. Each function is named after its kind of event. A reply's `returned` is the function's whole result. */
  #onInvocation(kind, connectionId, event, response) {
    const { status = 200, headers, body, returned = { statusCode: status, headers, body } } = this.#onEvent(kind, connectionId, event);
    response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(returned));
  }

  #onGrpc({ request }, respond) {
    const kind = { $mayJoin: 'mayJoin', sync: 'sync' }[request.routeKey] ?? request.event;
    const { status = 200, headers = {}, body = '' } = this.#onEvent(kind, request.context.connectionId, request);
    respond(null, {
      status,
      headers: Object.entries(headers).map(([name, value]) => ({ name, value })),
      [Buffer.isBuffer(body) ? 'binary' : 'text']: body,
    });
  }

  #onEvent(kind, connectionId, event) {
    if (kind === 'sync') return { headers: { 'content-type': 'text/plain' }, body: SENTINEL };
    if (kind === 'connect') this.lastConnectionId = connectionId;
    if (kind === 'disconnect') this.disconnects.push({ connectionId, event });
    else this.events.push(event);
    return this.replies[kind] ?? {};
  }
}

module.exports = { Backend };
