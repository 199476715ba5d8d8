// The network of one tab: a SOCKS proxy that can fail. It leads to one host only.
import { once } from "node:events";
import { connect, createServer } from "node:net";

export async function startLink(host) {
  const pairs = new Set();
  /** For new sockets: `pass`, `refuse` or `swallow`. */
  let mode = "pass";

  async function relay(near) {
    await once(near, "data");
    near.write(Buffer.from([5, 0]));
    // A browser always sends its target as a name.
    const [request] = await once(near, "data");
    if (mode === "refuse" || request.subarray(5, -2).toString() !== host) return near.destroy();
    if (mode === "swallow") return;
    const far = connect({ host, port: request.readUInt16BE(request.length - 2), noDelay: true }).on("error", () => {});
    const pair = { near, far, isDead: false };
    pairs.add(pair);
    near.write(Buffer.from([5, 0, 0, 1, 0, 0, 0, 0, 0, 0]));
    for (const [from, to] of [[near, far], [far, near]]) {
      from.on("data", (bytes) => pair.isDead || to.write(bytes)).on("close", () => pair.isDead || to.end());
    }
  }
  const server = createServer({ noDelay: true }, (near) => relay(near.on("error", () => {})).catch(() => near.destroy()));
  await once(server.listen(0, "127.0.0.1"), "listening");

  return {
    server: `socks5://127.0.0.1:${server.address().port}`,
    /** The open sockets drop all bytes for ever, and neither end learns it. */
    swallow() {
      mode = "swallow";
      for (const pair of pairs) pair.isDead = true;
    },
    /** The browser's sockets end, and the server does not learn it. */
    unplug() {
      this.swallow();
      mode = "refuse";
      for (const { near } of pairs) near.destroy();
    },
    repair: () => (mode = "pass"),
  };
}
