// Runs tasks one at a time, so that a test always takes the same course.

import { AsyncLocalStorage } from "node:async_hooks";

import { Clock } from "./clock.js";

// Captured now, so that a test's fake timers do not apply.
const { setTimeout, clearTimeout } = globalThis;

export class Scheduler {
  readonly clock: Clock;
  readonly #effectWait: number;
  readonly #tasks: (() => Promise<void> | void)[] = [];
  readonly #insideEffect = new AsyncLocalStorage<true>();
  #running: Promise<void> | undefined;

  constructor(now: number, effectWait: number) {
    this.clock = new Clock(now);
    this.#effectWait = effectWait;
  }

  add(task: () => Promise<void> | void): void {
    this.#tasks.push(task);
  }

  /** Runs tasks until none is left. The first exception ends that. */
  settle(): Promise<void> {
    // An effect may use the worker, for example to resolve a promise, and the running task waits for that effect.
    if (this.#insideEffect.getStore()) return Promise.resolve();
    return (this.#running ??= this.#run());
  }

  async #run(): Promise<void> {
    try {
      await undefined;
      for (let task = this.#tasks.shift(); task !== undefined; task = this.#tasks.shift()) await task();
    } finally {
      this.#running = undefined;
    }
  }

  /** Settles, and then fires the next timer up to `limit`. Returns false if nothing is left to do until then. */
  async step(limit: number, isDone: () => boolean): Promise<boolean> {
    await this.settle();
    if (isDone()) return false;
    return this.#running !== undefined || this.#tasks.length > 0 || this.clock.fireNext(limit);
  }

  /** Starts an effect and waits for it in real time, so that it takes no virtual time unless it hangs. */
  async waitForEffect<T>(start: (onBegin: () => void) => Promise<T>, onEnd: (ended: Promise<T>) => Promise<void>) {
    let timer: NodeJS.Timeout | undefined;
    await new Promise((resolve) => {
      // The replay before the attempt does not count.
      const effect = this.#insideEffect.run(true, start, () => (timer = setTimeout(resolve, this.#effectWait)));
      const report = () => resolve(this.add(() => onEnd(effect)));
      effect.then(report, report);
    });
    clearTimeout(timer);
  }
}
