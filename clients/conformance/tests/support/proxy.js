// A TCP proxy in front of a node, which fails as networks do, and records the frames.
import { once } from 'node:events';
import { connect, createServer } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { Receiver } from 'ws';

/** A masked Close frame with the code 1000. */
const CLOSE = Buffer.from([0x88, 0x82, 0, 0, 0, 0, 0x03, 0xe8]);

/** Returns a function that takes the bytes of one direction of a WebSocket. */
function tap({ isServer, onHead, onText, onClose }) {
  const receiver = new Receiver({ isServer }).on('error', () => {});
  receiver.on('message', (data) => onText(`${data}`)).on('conclude', (code) => onClose?.(code));
  let head = Buffer.alloc(0);
  return (chunk) => {
    // The receiver unmasks in place.
    if (!head) return receiver.write(Buffer.from(chunk));
    head = Buffer.concat([head, chunk]);
    const end = head.indexOf('\r\n\r\n');
    if (end < 0) return;
    onHead?.(`${head.subarray(0, end)}`);
    receiver.write(head.subarray(end + 4));
    head = undefined;
  };
}

export async function startProxy(target) {
  const links = new Set();
  const server = createServer({ noDelay: true }, (client) => {
    proxy.attempts.push(performance.now());
    client.on('error', () => {});
    if (proxy.mode === 'refuse') return client.destroy();
    const { hostname, port } = new URL(`http://${proxy.target()}`);
    const node = connect({ port, host: hostname, noDelay: true }).on('error', () => {});
    const link = { client, node, up: proxy.mode === 'pass', down: proxy.mode === 'pass' };
    links.add(link);
    const recordUp = tap({
      isServer: true,
      onHead: (head) => proxy.urls.push(head.split(' ')[1]),
      onText: (text) => proxy.sent.push(JSON.parse(text)),
      onClose: (code) => proxy.closes.push(code),
    });
    const recordDown = tap({ isServer: false, onText: (text) => proxy.received.push(text) });
    link.delayed = proxy.delays ? [] : undefined;
    link.deliver = (chunk) => {
      if (link.delayed) return link.delayed.push(chunk);
      if (!link.down) return;
      recordDown(chunk);
      client.write(chunk);
    };
    client.on('data', recordUp);
    client.on('data', (chunk) => link.up && node.write(chunk)).on('close', () => link.up && node.end());
    node.on('close', () => Promise.resolve(link.passed).then(() => link.down && client.end())).on('data', (chunk) => {
      if (proxy.bytesPerMs === Infinity) return link.deliver(chunk);
      node.pause();
      link.passed = pass(link, chunk).then(() => node.resume());
    });
  });
  /** Each packet arrives after the time that it takes on the link. */
  async function pass(link, chunk) {
    const began = performance.now();
    for (let sent = 0; sent < chunk.length && !link.client.destroyed; ) {
      const packet = chunk.subarray(sent, sent + Math.max(1400, proxy.bytesPerMs * 20));
      sent += packet.length;
      await sleep(began + sent / proxy.bytesPerMs - performance.now());
      link.deliver(packet);
    }
  }
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const proxy = {
    host: `127.0.0.1:${server.address().port}`,
    /** For new sockets: `pass`, `refuse` or `stall`. */
    mode: 'pass',
    attempts: [],
    /** The client's paths, parsed frames and close codes, also of stalled sockets. */
    urls: [],
    sent: [],
    closes: [],
    /** The texts of the frames that were passed to the client. */
    received: [],
    target: () => target,
    /** Limits the link to the client. */
    bytesPerMs: Infinity,
    /** The open sockets silently drop all bytes in these directions. */
    stall(directions = ['up', 'down']) {
      for (const link of links) for (const direction of directions) link[direction] = false;
    },
    /** With `true`, new sockets get nothing from the node until `catchUp`. */
    delays: false,
    catchUp() {
      for (const link of links) {
        const chunks = link.delayed ?? [];
        link.delayed = undefined;
        chunks.forEach(link.deliver);
      }
    },
    cut() {
      for (const { client, node } of links) for (const socket of [client, node]) socket.destroy();
      links.clear();
    },
    /** As after a long time offline: the connection ends without the client's knowledge, and new sockets fail. */
    async outlast() {
      proxy.mode = 'refuse';
      proxy.stall();
      const open = [...links].filter(({ node }) => node.writable);
      await Promise.all(open.map(({ node }) => new Promise((resolve) => node.on('close', resolve).end(CLOSE))));
      proxy.cut();
    },
    stop() {
      proxy.cut();
      server.close();
    },
  };
  return proxy;
}
