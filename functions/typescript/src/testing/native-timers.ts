// The timers of Node.js that a function sets in one run. Virtual time passes faster than they do.

import { createHook } from "node:async_hooks";

import { defer } from "../turns.js";

/** Node.js has no public way to read a timer's delay, or to fire it. */
interface Timeout extends NodeJS.Timeout {
  _destroyed: boolean;
  _idleTimeout: number;
  _timerArgs?: unknown[];
}

export class NativeTimers {
  readonly #timers: { timer: Timeout; due: number }[] = [];

  /** Collects timers until `run` ends. `turnTime` is the function's time, and undefined outside its turns. */
  async collect<T>(run: Promise<T>, turnTime: () => number | undefined): Promise<T> {
    const init = (_id: number, type: string, _trigger: number, resource: object) => {
      const now = type === "Timeout" ? turnTime() : undefined;
      const timer = resource as Timeout;
      if (now !== undefined) this.#timers.push({ timer, due: now + timer["_idleTimeout"] });
    };
    const hook = createHook({ init }).enable();
    try {
      return await run;
    } finally {
      hook.disable();
    }
  }

  /** Fires the timers that are due before `now`, except for those in the background, such as a logger's. */
  async fire(now: number): Promise<void> {
    for (const { timer, due } of this.#timers) {
      // A timer that was cleared has no callback.
      const callback: ((...values: unknown[]) => void) | null = timer["_onTimeout"];
      if (due >= now || !callback || timer["_destroyed"] || !timer.hasRef()) continue;
      clearTimeout(timer);
      callback.apply(timer, timer["_timerArgs"] ?? []);
      await new Promise<void>(defer);
    }
  }
}
