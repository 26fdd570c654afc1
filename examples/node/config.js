// Lists the keys of a prefix, changes one, and sees that change in a watch. Needs only Node.js.
//
//     node examples/node/config.js 127.0.0.1:2379

import { Buffer } from "node:buffer";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";

const API = `http://${process.argv[2] ?? "127.0.0.1:2379"}/api/v1`;

/**
 * Sends a JSON request, and returns the response with its read or commit timestamp.
 * @param {string} operation
 * @param {object} request
 * @returns {Promise<{body: any, ts: string}>}
 */
async function post(operation, request) {
  const url = `${API}/${operation}`;
  const response = await fetch(url, { method: "POST", body: JSON.stringify(request) });
  if (!response.ok) throw new Error(await response.text());

  // The timestamp stays a string, because a number would lose its last digits.
  return { body: await response.json(), ts: response.headers.get("Tinykv-Timestamp") ?? "" };
}

/**
 * Returns the values under `prefix`, and the timestamp of their snapshot.
 * @param {string} prefix
 * @returns {Promise<{values: Map<string, string>, since: string}>}
 */
async function list(prefix) {
  const values = new Map();
  let since = "";
  let cursor = null;
  do {
    const { body, ts } = await post("scan", { prefix, cursor });
    for (const { key, value } of body.pairs) values.set(key, value);
    since ||= ts;
    cursor = body.cursor;
  } while (cursor);
  return { values, since };
}

/**
 * Yields the events after `since`. After an outage, it continues from the last checkpoint.
 * @param {string} prefix
 * @param {string} since
 * @returns {AsyncGenerator<Record<string, string>>}
 */
async function* watch(prefix, since) {
  for (; ; await sleep(1000)) {
    try {
      const query = new URLSearchParams({ prefix, since });
      const response = await fetch(`${API}/watch?${query}`);
      if (response.status === 503) {
        console.error(`reconnecting: ${await response.text()}`);
        continue;
      }
      if (!response.ok || !response.body) throw new Error(await response.text());

      let rest = "";
      for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
        const messages = (rest + text).split("\n\n");
        rest = messages.pop() ?? "";
        for (const message of messages) {
          const [, type, data] = /event: (\w+)\n.*?data: ([^\n]*)/s.exec(message) ?? [];
          if (!type) continue;

          const event = { ...JSON.parse(data), type };
          since = event.token ?? since;
          if (type === "error") console.error(`reconnecting: ${data}`);
          else yield event;
        }
      }
    } catch (error) {
      // fetch reports a failed connection as a TypeError.
      if (!(error instanceof TypeError)) throw error;
      console.error(`reconnecting: ${error.message}`);
    }
  }
}

/**
 * Applies an event to a copy of the watched keys.
 * @param {Map<string, string>} values
 * @param {Record<string, string>} event
 */
function apply(values, event) {
  if (event.type === "put") values.set(event.key, event.value);
  if (event.type === "delete") values.delete(event.key);
  if (event.type !== "reset") return;

  // Keys are ordered by their bytes, and a bound need not be valid UTF-8.
  const [start, end] = ["start", "end"].map((name) =>
    name in event ? Buffer.from(event[name]) : Buffer.from(event[`${name}_base64`], "base64"),
  );
  for (const key of values.keys()) {
    const bytes = Buffer.from(key);
    const isBeforeEnd = end.length === 0 || bytes.compare(end) < 0;
    if (bytes.compare(start) >= 0 && isBeforeEnd) values.delete(key);
  }
}

await post("txn", { success: [{ put: { key: "config/colour", value: "red" } }] });
const { values, since } = await list("config/");
console.log("listed", values.get("config/colour"));

// This write precedes the watch, which delivers it nevertheless.
const swap = await post("cas", { key: "config/colour", expected: "red", value: "blue" });
if (!swap.body.swapped) throw new Error("another program has changed the colour");

for await (const event of watch("config/", since)) {
  apply(values, event);
  if (event.type === "checkpoint" && BigInt(event.ts) >= BigInt(swap.ts)) break;
}
console.log("changed to", values.get("config/colour"));
