// Runs the tutorial as in production: three nodes from `posthorn init` behind the manual's nginx, two replicas of the backend
// behind their balancer, and the demo login. Only addresses and folders differ from the manual's files.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { copyFileSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

const { POSTHORN_UNDER_TEST: POSTHORN, GO_PATH: GO = "go", NGINX_PATH: NGINX = "nginx", FAILURES_PATH: FAILURES } = process.env;
const EXAMPLES = fileURLToPath(new URL("../../../../docs/examples", import.meta.url));
const TUTORIAL = `${EXAMPLES}/order-tracking`;
const PATIENCE_MS = 60_000;

/** Replaces `127.0.0.`, so that the manual's ports are free. */
const network = `127.255.${randomInt(1, 255)}.`;
const folder = mkdtempSync(`${tmpdir()}/posthorn-orders-`);
const programs = [];
const read = (path) => readFileSync(path, "utf8");
const hostOf = (node) => `${network}${11 + node}`;

export const NODES = [0, 1, 2];
export const host = `${network}1`;
export const nodes = [];
export const replicas = [];

process.once("exit", (code) => {
  for (const program of programs) program.kill("SIGKILL");
  if (code) for (const { spawnargs, log } of programs) console.error(`\n${spawnargs.join(" ")}\n${log.slice(-4000)}`);
  if (code && FAILURES) {
    mkdirSync(FAILURES, { recursive: true });
    for (const { pid, spawnargs, log } of programs) writeFileSync(`${FAILURES}/${pid}.log`, `${spawnargs.join(" ")}\n${log}`);
    console.error(`logs are in ${FAILURES}`);
  }
  rmSync(folder, { recursive: true, maxRetries: 5 });
});

/** Repeats a check until it no longer throws. */
export async function eventually(check) {
  for (const deadline = Date.now() + PATIENCE_MS; ; await sleep(200)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export async function start() {
  execFileSync(GO, ["build", "-buildvcs=false", "-o", `${folder}/bin/`, "./..."], { cwd: TUTORIAL });
  execFileSync(POSTHORN, ["init", "--name", "orders", ...NODES.flatMap((node) => ["--host", hostOf(node)]), folder]);
  for (const node of NODES) copy("apis.yaml", `node-${node}/apis.yaml`);
  mkdirSync(`${folder}/site/pages`, { recursive: true });
  for (const page of readdirSync(`${TUTORIAL}/site/pages`)) copy(`site/pages/${page}`);
  run(`${folder}/bin/site`, ["-listen", `${host}:8000`, "-token-lifetime", "20s"]);
  startEntrance();
  copy("balancer.conf");
  startNginx(folder, "balancer.conf", "");
  await Promise.all([...NODES.map(startNode), ...[0, 1].map(startReplica)]);
}

export async function startNode(node) {
  nodes[node] = run(POSTHORN, ["serve", "--config", `node-${node}/posthorn.yaml`, "--end-with-stdin"]);
  await eventually(() => get(`http://${hostOf(node)}:8080/readyz`));
}

export async function startReplica(replica) {
  const addresses = NODES.map((node) => `${hostOf(node)}:8081`).join();
  const token = { POSTHORN_TOKEN: read(`${folder}/secrets/backend.token`) };
  replicas[replica] = run(`${folder}/bin/orders`, ["-host", `${network}${2 + replica}`, "-nodes", addresses], token);
  await eventually(() => assert.match(replicas[replica].log, /listening/));
}

export async function stop(program, signal) {
  assert(program.kill(signal), `${program.spawnargs} has ended by itself`);
  await once(program, "close");
}

/** Waits until all nodes are ready, and every connection and history has two copies. */
export const recovered = () => eventually(async () => {
  await Promise.all(NODES.map((node) => get(`http://${hostOf(node)}:8080/readyz`)));
  const pages = await Promise.all(NODES.map((node) => get(`http://${hostOf(node)}:9090/metrics`)));
  const sum = (name) => pages.reduce((sum, page) => sum + Number(page.match(new RegExp(`^posthorn_${name} (.*)`, "m"))[1]), 0);
  // The views of owners, standbys and the directory must agree, because each of them lags behind a failure.
  const counts = [sum("connections_protected"), sum("connection_copies"), sum("directory_entries") / NODES.length];
  assert.deepEqual([...counts, sum("histories_unprotected")], [...counts.map(() => sum("connections")), 0]);
});

export function nodeOf(connectionId) {
  const caller = ["--api", `${hostOf(0)}:8081`, "--token-file", `${folder}/secrets/operator.token`];
  return JSON.parse(execFileSync(POSTHORN, ["connections", "get", "--json", ...caller, "--", connectionId])).node;
}

/** The number of `$connect` events that all replicas have got. */
export const connectsOf = (user) => programs.flatMap(({ log }) => log.split("\n")).filter((line) => line.endsWith(` connected user=${user}`)).length;

/** The calls that the balancer could not pass to any replica. */
export const failedCalls = () => read(`${folder}/access.log`).split("\n").filter((line) => /" 5\d\d /.test(line));

async function get(url) {
  const response = await fetch(url, { signal: AbortSignal.timeout(2000) });
  assert(response.ok, `${url}: ${response.status}`);
  return response.text();
}

function copy(from, to = from) {
  const text = read(`${TUTORIAL}/${from}`).replaceAll(/(http|ws):\/\/127\.0\.0\.1:8084/g, `$1s://${host}:8443`);
  writeFileSync(`${folder}/${to}`, text.replaceAll("127.0.0.", network));
}

function startEntrance() {
  const own = `${folder}/entrance`;
  mkdirSync(own);
  // The browser accepts any certificate.
  for (const kind of ["pem", "key"]) copyFileSync(`${folder}/node-0/secrets/node-0.${kind}`, `${own}/chat.${kind}`);
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path ${kind};`).join(" ");
  const config = read(`${EXAMPLES}/nginx.conf`)
    .replace("http {", `http { ${temporary}`)
    .replaceAll(/\/var\/log\/nginx|\/etc\/ssl/g, own)
    .replaceAll(/10\.0\.0\.(\d):/g, (_, number) => `${hostOf(number - 1)}:`)
    .replace("0.0.0.0:443", `${host}:8443`);
  writeFileSync(`${own}/nginx.conf`, config);
  startNginx(own, "nginx.conf", "daemon off; pid pid;");
}

function startNginx(prefix, config, settings) {
  run(NGINX, ["-p", prefix, "-c", config, "-e", "stderr", "-g", `master_process off; ${settings}`]);
}

function run(program, words, variables = {}) {
  const child = spawn(program, words, { cwd: folder, env: { ...process.env, AWS_EC2_METADATA_DISABLED: "true", ...variables } });
  child.log = "";
  for (const output of [child.stdout, child.stderr]) output.on("data", (text) => (child.log += text));
  programs.push(child);
  return child;
}
