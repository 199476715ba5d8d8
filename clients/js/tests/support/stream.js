// A program that publishes numbered messages at a fixed rate, by the gRPC method `PublishMany`.
import { connect } from 'node:http2';
import { setTimeout as sleep } from 'node:timers/promises';

const [apiHost, group, perSecond, count] = process.argv.slice(2);

/** A field of protocol buffers with fewer than 128 bytes. */
function field(number, ...parts) {
  const bytes = Buffer.concat(parts.map((part) => Buffer.from(part)));
  return Buffer.concat([Buffer.from([(number << 3) | 2, bytes.length]), bytes]);
}
const audience = field(1, field(1, 'app'), field(2, 'prod'), field(3, group));
function request(number) {
  const message = field(2, audience, field(6, JSON.stringify({ number, status: 'on its way' })));
  return Buffer.concat([Buffer.from([0, 0, 0, 0, message.length]), message]);
}

const session = connect(`http://${apiHost}`);
const headers = { ':method': 'POST', ':path': '/posthorn.v1.GroupService/PublishMany', 'content-type': 'application/grpc', te: 'trailers' };
const stream = session.request(headers).resume().on('close', () => session.close());
const began = performance.now();
for (let sent = 0; sent < count; await sleep(5)) {
  const due = Math.min(count, Math.ceil(((performance.now() - began) * perSecond) / 1000));
  stream.write(Buffer.concat(Array.from({ length: due - sent }, () => request(sent++))));
}
stream.end();
