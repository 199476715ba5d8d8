import { WebPubSubClient } from "@azure/web-pubsub-client";

const show = (id, lines) => {
  const elements = lines.map((textContent) => Object.assign(document.createElement("li"), { textContent }));
  document.getElementById(id).replaceChildren(...elements);
};

const user = new URLSearchParams(location.search).get("user") ?? prompt("Your name");
await fetch(`/sessions/${encodeURIComponent(user)}`, { method: "POST" });

// The client reconnects by itself, and misses nothing.
const client = new WebPubSubClient({ getClientAccessUrl: async () => (await fetch("/access")).text() });
const receive = ({ message: { data } }) => {
  if (data.items) show("items", data.items);
  if (data.online) show("online", data.online);
  if (data.notice) show("notices", [data.notice]);
};
client.on("server-message", receive);
client.on("group-message", receive);
await client.start();
// Otherwise, the server would wait for this client to return.
addEventListener("pagehide", () => client.stop());

// An event that is sent again with its `ackId` arrives once. These IDs begin far above those of the library.
let ackId = 1_000_000;
for (const form of document.forms) {
  form.onsubmit = async (event) => {
    event.preventDefault();
    const text = form.elements.text.value;
    form.reset();
    await client.sendEvent(form.name, text, "text", { ackId: ackId++ });
  };
}
