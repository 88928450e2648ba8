// The timers of Node.js that a function sets in one run. Virtual time passes faster than they do.

import { createHook } from "node:async_hooks";

import type { Exchange } from "../exchange.js";
import { defer } from "../turns.js";

/** Node.js has no public way to read a timer's delay, or to fire it. */
type Timeout = NodeJS.Timeout & { _destroyed: boolean; _idleTimeout: number; _timerArgs?: unknown[] };

/** Fires the timers that are due before `now`. Returns the bug that the function then shows, if any. */
export type FireTimers = (now: number) => Promise<string | undefined>;

/** Collects the timers that an exchange's turns set until `run` ends. */
export async function collectTimers(exchange: Exchange, run: Promise<unknown>): Promise<FireTimers> {
  const timers: { timer: Timeout; due: number }[] = [];
  const init = (_id: number, type: string, _trigger: number, timer: Timeout) => {
    const now = type === "Timeout" ? exchange.turnTime : undefined;
    if (now !== undefined) timers.push({ timer, due: now + timer["_idleTimeout"] });
  };
  const hook = createHook({ init }).enable();
  await run.finally(() => hook.disable());
  return async (now) => {
    let bug: string | undefined;
    exchange.onLateBug = (message) => (bug = message);
    for (const { timer, due } of timers) {
      // A timer that was cleared has no callback, and one in the background, such as a logger's, has no reference.
      const callback: ((...values: unknown[]) => void) | null = timer["_onTimeout"];
      if (due >= now || !callback || timer["_destroyed"] || !timer.hasRef()) continue;
      // Clearing a timer drops its arguments.
      const values = timer["_timerArgs"] ?? [];
      clearTimeout(timer);
      callback.apply(timer, values);
      await new Promise<void>(defer);
    }
    return bug;
  };
}
