// Uses the console as an operator does. Ends with an error if anything is not as expected.
import { end, fitsOnPhone, open, picture, write } from "../browser.mjs";

const logged = (page, text) => page.locator("ol.log pre", { hasText: text }).first();

const operator = await open("");
await operator.getByText("3 of 3").waitFor();
await operator.getByText("leader", { exact: true }).first().waitFor();

const client = await open("/#client");
await client.getByRole("button", { name: "Connect" }).click();
await client.getByText("connected", { exact: true }).waitFor();
await client.getByRole("button", { name: "Send" }).click();
await operator.getByText(/0\.[1-9] received per second/).waitFor();
const answer = await logged(client, "connectionId").textContent();
const { connectionId } = JSON.parse(answer);
await operator.locator(".tile", { hasText: "connections" }).first().getByText("1", { exact: true }).waitFor();
await picture(operator, "console-cluster");

await operator.getByRole("link", { name: "Connections", exact: true }).click();
await operator.getByRole("link", { name: connectionId }).click();
await operator.getByText("watching").waitFor();
await write(client, "Message", '{"action":"echo","text":"Is anybody there?"}');
await logged(operator, "Is anybody there?").waitFor();
await write(operator, "Message to the client", "Welcome!");
await logged(client, "Welcome!").waitFor();
await logged(operator, "Welcome!").waitFor();
await picture(operator, "console-connection");
await fitsOnPhone(operator);

await operator.getByRole("link", { name: "Groups", exact: true }).click();
await write(operator, "Message to 1 connection", "News for everyone");
await operator.getByText("Accepted for 1 connection.").waitFor();
await logged(client, "News for everyone").waitFor();

await operator.getByRole("link", { name: connectionId }).click();
await operator.getByRole("button", { name: "Close" }).click();
await client.getByText("closed", { exact: true }).waitFor();
await operator.getByText("This connection has ended.").waitFor();

// Without a mouse: the first link is the third stop behind the brand and the first view.
await operator.getByRole("link", { name: "Cluster", exact: true }).focus();
await operator.keyboard.press("Enter");
await operator.getByText("3 of 3").waitFor();
await operator.getByRole("button", { name: "Drain" }).last().click();
await operator.getByText("shutting down").or(operator.getByText("2 of 3")).first().waitFor();

// The console asked for the connection that had ended.
await end((problem) => problem.includes("404"));
