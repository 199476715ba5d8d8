// @ts-check
// Posts with the `fetch` of Node.js.
const { serve } = require("./batches.cjs");

const { ENDPOINT, TOKEN } = process.env;
const headers = { authorization: `Bearer ${TOKEN}` };

serve(async ({ connectionId, text }) => {
  try {
    const response = await fetch(`${ENDPOINT}/dev/@connections/${connectionId}`, { method: "POST", headers, body: text });
    return `${response.status} ${JSON.stringify(await response.text())}`;
  } catch (/** @type {any} */ error) {
    return `-1 ${error.cause?.code ?? error.message}`;
  }
});
