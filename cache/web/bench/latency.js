// The time from an edit in one client to its event in another, one edit at a time. Writer, server and reader are
// processes, and no client has a disk. A site flushes each edit to its log first; the peers' servers flush nothing.

import { fork } from "node:child_process";
import { once } from "node:events";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { killOnExit, folder, TIMEOUT_MS, start, startDemo } from "../tests/support/processes.js";
import { percentile } from "./numbers.js";

/** @import { ChildProcess } from "node:child_process" */
/** @import { Peer } from "./main.js" */

/** @param {ChildProcess} child */
const message = async (child) => (await once(child, "message", { signal: AbortSignal.timeout(TIMEOUT_MS) }))[0];

/**
 * @param {Peer} peer
 * @param {number} sites
 */
async function startServer(peer, sites) {
  if (peer === "flexlog") {
    const demo = await startDemo(sites);
    return { urls: demo.sites, argument: await demo.token("user=ann"), kill: demo.kill };
  }
  const server = await start(process.execPath, [path.join(import.meta.dirname, "latency-server.js"), peer, folder()]);
  return { urls: [server.address], argument: "", kill: server.kill };
}

/**
 * @param {Peer} peer
 * @param {number} edits
 * @param {number} sites The writer is at the first, and the reader at the last.
 */
export async function latency(peer, edits, sites) {
  const server = await startServer(peer, sites);
  /** @type {(role: string, url: string | undefined, argument: string) => ChildProcess} */
  const client = (role, url, argument) =>
    fork(path.join(import.meta.dirname, "latency-client.js"), [peer, role, url ?? "", argument]);
  const writer = client("writer", server.urls[0], server.argument);
  const killWriter = killOnExit(writer);
  const reader = client("reader", server.urls.at(-1), await message(writer));
  const killReader = killOnExit(reader);
  await message(reader);
  await sleep(500);

  // Automerge's repo sends at most every 100 ms.
  const count = peer === "automerge" ? Math.ceil(edits / 10) : edits;
  const gap = peer === "automerge" ? 200 : 4;
  const times = [];
  for (let edit = -Math.ceil(count / 10); edit < count; edit += 1) {
    const seen = message(reader);
    writer.send("edit");
    const time = await seen;
    if (edit >= 0) times.push(time);
    await sleep(1 + Math.random() * gap);
  }
  await Promise.all([killWriter(), killReader(), server.kill()]);
  return { "p50, ms": percentile(times, 0.5), "p99, ms": percentile(times, 0.99) };
}
