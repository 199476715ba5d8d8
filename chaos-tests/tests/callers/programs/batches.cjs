// @ts-check
// The input and output of the callers in JavaScript, which ../caller.rs describes.
const { createInterface } = require("node:readline");

/** @typedef {{ connectionId: string, text: string }} Post */
/** @typedef {Iterable<{ sequence: number, post: Post }>} Requests */
/** @typedef {{ ids: string[], sizes: number[], first: number, end: number, streams: number }} Batch */

/** @param {Batch} batch @param {number} offset @returns {Requests} */
function* requests({ ids, sizes, first, end, streams }, offset) {
  for (let sequence = first + offset; sequence < end; sequence += streams || 1) {
    const text = String(Math.floor(sequence / ids.length)).padEnd(sizes[sequence % sizes.length], ".");
    yield { sequence, post: { connectionId: ids[sequence % ids.length], text } };
  }
}

/**
 * Both functions return a code and a reason.
 * @param {(post: Post) => Promise<string>} call
 * @param {(requests: Requests, readAfterS: number) => Promise<string>} [stream]
 */
exports.serve = async (call, stream) => {
  console.log("ready");
  for await (const line of createInterface({ input: process.stdin })) {
    const batch = JSON.parse(line);
    if (stream && batch.streams) {
      const all = Array.from({ length: batch.streams }, (_, index) => stream(requests(batch, index), batch.readAfterS));
      await Promise.all(all.map(async (end, index) => console.log(`stream ${index} ${await end}`)));
    } else {
      const all = [...requests(batch, 0)];
      await Promise.all(all.map(async ({ sequence, post }) => console.log(`post ${sequence} ${await call(post)}`)));
    }
    console.log("ready");
  }
};
