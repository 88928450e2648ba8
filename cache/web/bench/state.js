// Time, bytes and memory of a large state. One process makes and saves it, and another loads and reads it.

import path from "node:path";
import { folder, run, startDemo } from "../tests/support/processes.js";

/** @import { Peer } from "./main.js" */

/** @typedef {"text" | "map" | "objects"} Shape */
/** @typedef {{ peer: Peer, shape: Shape, size: number, file: string, sites: string[], token: string }} Task */

/**
 * @param {Peer} peer
 * @param {Shape} shape
 * @param {number} size
 * @returns {Promise<Record<string, number>>}
 */
export async function state(peer, shape, size) {
  const demo = peer === "flexlog" ? await startDemo(1) : undefined;
  const token = (await demo?.token("user=ann")) ?? "";
  /** @type {Task} */
  const task = { peer, shape, size, file: path.join(folder(), "saves"), sites: demo?.sites ?? [], token };
  const program = path.join(import.meta.dirname, "state-step.js");
  /** @param {"make" | "load"} name */
  const step = async (name) =>
    JSON.parse(await run(process.execPath, ["--expose-gc", program, name, JSON.stringify(task)]));
  const results = { ...(await step("make")), ...(await step("load")) };
  await demo?.kill();
  return results;
}
