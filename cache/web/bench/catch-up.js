// Measures a reconnect after one missed put into a large map: bytes received from the site, and time in a listener.

import { open } from "flexlog-cache";
import { WebSocket } from "ws";
import { shows } from "../tests/support/caches.js";
import { startDemo } from "../tests/support/processes.js";

const NAME = "list/catch-up";
const PUTS_PER_TRANSACTION = 1000;

/** @param {number} size */
export async function catchUp(size) {
  let bytes = 0;
  class CountingSocket extends WebSocket {
    /** @param {string} url */
    constructor(url) {
      super(url);
      this.on("message", (data) => (bytes += /** @type {ArrayBuffer} */ (data).byteLength));
    }
  }
  const demo = await startDemo(1);
  const options = { sites: demo.sites, token: await demo.token("user=ann") };
  const writer = await open({ ...options, WebSocket });
  for (let from = 0; from < size; from += PUTS_PER_TRANSACTION) {
    const commit = await writer.transact((tx) => {
      const end = Math.min(size, from + PUTS_PER_TRANSACTION);
      for (let index = from; index < end; index += 1) tx.map(NAME).put(`id-${index}`, { done: false });
    });
    await commit.durable();
  }
  const reader = await open({ ...options, WebSocket: CountingSocket });
  await reader.hold(NAME);
  /** @type {Map<string, unknown>} */
  const shown = new Map();
  let milliseconds = 0;
  reader.on(NAME, (view, _names, changed) => {
    const start = performance.now();
    for (const key of changed(NAME).keys) shown.set(key, view.get(NAME, key));
    milliseconds = performance.now() - start;
  });
  reader.disconnect();
  await (await writer.transact((tx) => tx.map(NAME).put("id-0", "missed"))).durable();
  bytes = 0;
  reader.connect();
  await shows(reader, NAME, () => shown.get("id-0") === "missed");
  const results = { "received, kB": bytes / 1e3, "listener, ms": milliseconds };
  await Promise.all([writer.close(), reader.close()]);
  await demo.kill();
  return results;
}
