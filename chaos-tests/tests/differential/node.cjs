// One node of a binary, in a temporary folder and on free loopback ports.

const { execFile, spawn } = require('node:child_process');
const { randomInt } = require('node:crypto');
const dgram = require('node:dgram');
const { once } = require('node:events');
const fs = require('node:fs');
const net = require('node:net');
const os = require('node:os');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const { FILES, NEWER_APIS, configuration } = require('./configuration.cjs');

const START_MS_MAX = 60_000;
/** Without the variables of the caller, which could configure a node or name a proxy. No node may use the machine's AWS role. */
const ENVIRONMENT = { PATH: process.env.PATH, TMPDIR: os.tmpdir(), AWS_EC2_METADATA_DISABLED: 'true' };

class Node {
  /** Writes the files of a node, but does not start it. */
  static async prepare(binary) {
    const folder = fs.mkdtempSync(path.join(os.tmpdir(), 'posthorn-differential-'));
    process.on('exit', () => fs.rmSync(folder, { recursive: true, force: true }));
    const node = Object.assign(new Node(), { binary, folder });
    for (const [name, text] of Object.entries(FILES)) node.write(name, text);
    await node.command(['certs', '--cluster', 'test', '--nodes', '1', '--dir', 'certs']);
    node.version = JSON.parse((await node.command(['version', '--json'])).stdout).version;
    return node;
  }

  static async start(binary, backend, apis) {
    const node = await Node.prepare(binary);
    const port = await freePorts();
    node.ports = { edge: port, api: port + 1, admin: port + 2, fabric: port + 3 };
    node.configuration = configuration(node.ports, backend.ports, apis);
    node.write('posthorn.yaml', JSON.stringify(node.configuration));
    const log = fs.openSync(path.join(node.folder, 'log'), 'w');
    node.process = node.spawn(['serve', '--config', 'posthorn.yaml'], log);
    const deadline = Date.now() + START_MS_MAX;
    while (!(await fetch(`http://127.0.0.1:${node.ports.admin}/readyz`).catch(() => null))?.ok) {
      if (node.process.exitCode !== null || Date.now() > deadline) throw new Error(`${binary} has not started:\n${node.log()}`);
      await sleep(50);
    }
    return node;
  }

  write(name, text) {
    fs.writeFileSync(path.join(this.folder, name), text, { mode: 0o600 });
  }

  log() {
    return fs.readFileSync(path.join(this.folder, 'log'), 'utf8').slice(-4000);
  }

  /** Runs the binary to its end. */
  command(words, variables = {}) {
    const options = { cwd: this.folder, env: { ...ENVIRONMENT, ...variables }, maxBuffer: Infinity };
    return new Promise((resolve) => {
      execFile(this.binary, words, options, (error, stdout) => resolve({ exitCode: error ? error.code : 0, stdout }));
    });
  }

  /** Starts the binary. It ends with this script at the latest. */
  spawn(words, output) {
    const child = spawn(this.binary, words, { cwd: this.folder, env: { ...ENVIRONMENT, TMPDIR: this.folder }, stdio: ['pipe', output, output] });
    process.prependListener('exit', () => child.kill());
    return child;
  }

  withoutOwnNames(text) {
    return text.replaceAll(this.folder, '<folder>').replaceAll(this.version, '<version>').replaceAll(`"${this.ports.edge}"`, '"<port>"');
  }

  async stop() {
    if (this.process.kill('SIGKILL')) await once(this.process, 'exit');
  }
}

/** Those of the newer APIs whose settings the binary knows. */
async function acceptedApis(binary) {
  const node = await Node.prepare(binary);
  const accepted = [];
  for (const api of NEWER_APIS) {
    const checked = configuration({ edge: 1, api: 2, admin: 3, fabric: 4 }, { http: 5, grpc: 6 }, [api]);
    node.write('checked.yaml', JSON.stringify(checked));
    if ((await node.command(['check', 'checked.yaml'])).exitCode === 0) accepted.push(api);
  }
  return accepted;
}

const takenPorts = new Set();

/** The first of six ports, as `posthorn dev` uses them. They are below those that the system gives to outgoing connections. */
async function freePorts() {
  for (;;) {
    const first = randomInt(1100, 3200) * 10;
    if (takenPorts.has(first)) continue;
    takenPorts.add(first);
    const sockets = [0, 1, 2, 4, 5].map((offset) => net.createServer().listen(first + offset, '127.0.0.1'));
    sockets.push(dgram.createSocket('udp4').bind(first + 3, '127.0.0.1'));
    const results = await Promise.allSettled(sockets.map((socket) => once(socket, 'listening')));
    await Promise.all(sockets.map((socket) => new Promise((resolve) => socket.close(resolve))));
    if (results.every(({ status }) => status === 'fulfilled')) return first;
  }
}

module.exports = { Node, acceptedApis, freePorts };
