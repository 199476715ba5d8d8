// A chat room: each message goes to all other members. Needs only Node.js 18 or later.
//
//     node backend.mjs 127.0.0.1:9000 http://127.0.0.1:8081/dev

import { randomUUID } from 'node:crypto';
import { createServer } from 'node:http';

const [listen, endpoint] = process.argv.slice(2);

// The token for the API, if it requires one.
const headers = process.env.POSTHORN_TOKEN
  ? { authorization: `Bearer ${process.env.POSTHORN_TOKEN}` }
  : {};

// Names by connection ID. If your backend has several processes, use a shared database instead.
const members = new Map();

const handlers = {
  CONNECT(id, event) {
    const name = event.queryStringParameters?.name;
    if (!name) {
      return [400, { message: 'say who you are: ?name=…' }];
    }
    members.set(id, name);
    return [200];
  },

  async MESSAGE(id, event) {
    const said = JSON.parse(event.body);
    const text = JSON.stringify({ from: members.get(id), text: said.text });
    const others = [...members.keys()].filter((member) => member !== id);
    let heardBy = 0;
    while (others.length > 0) {
      // Limit concurrent posts, because each needs its own HTTP connection.
      const some = others.splice(0, 50).map((member) => post(member, text));
      heardBy += (await Promise.all(some)).filter(Boolean).length;
    }
    return [200, { heard_by: heardBy }];
  },

  DISCONNECT(id) {
    // May be called twice for the same connection.
    members.delete(id);
    return [200];
  },
};

// Returns whether the message was accepted. Each message has a key, so that it is delivered only once even if it is
// posted again.
async function post(id, text) {
  const key = { 'amz-sdk-invocation-id': randomUUID() };
  for (let attempt = 0; attempt < 7; attempt += 1) {
    const response = await fetch(`${endpoint}/@connections/${id}`, {
      method: 'POST',
      headers: { ...headers, ...key },
      body: text,
      // A frozen node never answers.
      signal: AbortSignal.timeout(3000),
    }).catch(() => new Response(null, { status: 504 }));
    if (response.ok) {
      return true;
    }
    if (response.status === 410) {
      // The connection has ended. `$disconnect` is also called, but possibly later.
      members.delete(id);
      return false;
    }
    if (![429, 502, 503, 504].includes(response.status)) {
      throw new Error(`${response.status} ${await response.text()}`);
    }
    // The message was not delivered, or may have been (502, 504, no answer). Post it again.
    await new Promise((resolve) => setTimeout(resolve, 100 * 2 ** attempt * Math.random()));
  }
  return false;
}

createServer(async (request, response) => {
  let body = '';
  for await (const chunk of request) {
    body += chunk;
  }
  let [status, answer] = [500, undefined];
  try {
    const event = JSON.parse(body);
    const { eventType, connectionId } = event.requestContext;
    [status, answer] = await handlers[eventType](connectionId, event);
  } catch (error) {
    console.error(error);
  }
  response.writeHead(status).end(answer && JSON.stringify(answer));
}).listen(Number(listen.split(':')[1]), listen.split(':')[0], () => console.log('listening'));
