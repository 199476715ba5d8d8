// node openid.mjs: an OpenID provider with the certificate issuer.pem of the current folder. Prints its URL and a token.
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";

const { default: Provider } = await import(createRequire(import.meta.url).resolve("oidc-provider"));
const server = createServer({ cert: readFileSync("issuer.pem"), key: readFileSync("issuer.key") });
await once(server.listen(0, "127.0.0.1"), "listening");
const issuer = `https://127.0.0.1:${server.address().port}`;
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const provider = new Provider(issuer, {
  jwks: { keys: [key] },
  clients: [{ client_id: "app", client_secret: "secret", grant_types: ["client_credentials"], response_types: [] }],
  extraTokenClaims: () => ({ roles: ["staff", "night"] }),
  ttl: { ClientCredentials: 600 },
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      defaultResource: () => "urn:chat",
      getResourceServerInfo: () => ({ scope: "", audience: "chat", accessTokenFormat: "jwt" }),
    },
  },
});
server.on("request", provider.callback());
const headers = { authorization: `Basic ${btoa("app:secret")}` };
const body = new URLSearchParams({ grant_type: "client_credentials" });
const answer = await (await fetch(`${issuer}/token`, { method: "POST", headers, body })).json();
console.log(issuer, answer.access_token ?? JSON.stringify(answer));
