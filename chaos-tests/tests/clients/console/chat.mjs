// What the scripts for the cluster of chat.rs share.
import assert from "node:assert/strict";
import { once } from "node:events";

import { attempt, end, open, values } from "../browser.mjs";

export const nodes = JSON.parse(values[0]);
const page = await open("/");
// After this, no call without a token is on its way.
await page.getByRole("heading", { name: "Sign in" }).waitFor();
const origin = new URL(page.url()).origin;
let clients = [];

export const dialog = page.getByRole("dialog");
export const button = (parent, name) => parent.getByRole("button", { name });

/** Calls the API as `root`. */
export async function call(method, request) {
  const headers = { "content-type": "application/json", authorization: "Bearer root" };
  const response = await fetch(`${origin}/console/call/posthorn.v1.${method}`, { method: "POST", headers, body: JSON.stringify(request) });
  assert(response.ok, await response.clone().text());
  return response.json();
}

/** Connects a client until the end of the current check. */
export async function connect(user, { stage = "prod", groups = "", node = 0 } = {}) {
  const socket = new WebSocket(`ws://${nodes[node].edge}/chat/${stage}?${new URLSearchParams({ user, groups })}`);
  const messages = [];
  socket.onmessage = ({ data }) => messages.push(data);
  await once(socket, "open");
  const { members } = await call("GroupService/ListMembers", { audience: { apiId: "chat", stage, userId: user } });
  const id = members.map(({ connectionId }) => connectionId).find((own) => clients.every((client) => client.id !== own));
  /** Returns the messages since the last call. A last post shows that no other is on its way. */
  const received = async () => {
    await call("ConnectionService/PostToConnection", { connectionId: id, text: "last" });
    while (messages.at(-1) !== "last") await once(socket, "message");
    return messages.splice(0).slice(0, -1);
  };
  clients.push({ id, socket, received });
  return clients.at(-1);
}

/** Loads a view anew, with the token of this principal. */
export async function visit(address, principal = "root") {
  const prepare = ([hash, token]) => {
    sessionStorage.setItem("token", token);
    history.replaceState(null, "", hash);
  };
  await page.evaluate(prepare, [address, principal]);
  await page.reload();
}

/** Runs one check, and then closes its clients. */
export async function check(name, body) {
  await attempt(name, () => body(page));
  await page.unrouteAll({ behavior: "ignoreErrors" });
  const open = clients.map(({ socket }) => socket).filter(({ readyState }) => readyState !== WebSocket.CLOSED);
  const closed = open.map((socket) => once(socket, "close"));
  for (const socket of open) socket.close();
  await Promise.all(closed);
  clients = [];
}

export const finish = () => end((problem) => /status of 40[0134]|ERR_FAILED/.test(problem));
