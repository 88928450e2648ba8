// Ending work by a signal or a timer.

/** A signal that also aborts with its parent. Unlike with `AbortSignal.any`, the parent can let go of it. */
export class Cancellation {
  readonly #controller = new AbortController();
  readonly #parent: AbortSignal | undefined;
  readonly #onAbort = () => this.cancel(this.#parent?.reason);

  constructor(parent: AbortSignal | undefined) {
    if (parent !== undefined && typeof parent?.addEventListener !== "function") {
      throw new TypeError("the option 'signal' is not an AbortSignal: pass the signal of an AbortController");
    }
    this.#parent = parent;
    if (parent?.aborted) this.#onAbort();
    else parent?.addEventListener("abort", this.#onAbort);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  cancel(reason?: unknown): void {
    this.release();
    this.#controller.abort(reason);
  }

  /** Detaches it from its parent. */
  release(): void {
    this.#parent?.removeEventListener("abort", this.#onAbort);
  }

  /** Awaits work that obeys {@link signal}, and cancels it after `ms`. */
  async limit<T>(ms: number, work: Promise<T>): Promise<T> {
    const timer = setTimeout(() => this.cancel(new Error(`timed out after ${ms} ms`)), ms);
    try {
      return await work;
    } finally {
      clearTimeout(timer);
    }
  }
}

/** Waits for an event, or throws the signal's reason. `subscribe` returns a function that undoes it. */
export function waitFor(signal: AbortSignal, subscribe: (wake: () => void) => () => void): Promise<void> {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const onAbort = () => {
      unsubscribe();
      reject(signal.reason);
    };
    const unsubscribe = subscribe(() => {
      signal.removeEventListener("abort", onAbort);
      resolve();
    });
    signal.addEventListener("abort", onAbort);
  });
}

export function pause(ms: number, signal: AbortSignal): Promise<void> {
  return waitFor(signal, (wake) => {
    const timer = setTimeout(wake, ms);
    return () => clearTimeout(timer);
  });
}

/** Awaits work that knows no signal, or throws the signal's reason. */
export async function abortable<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  const settled = Promise.allSettled([work]);
  await waitFor(signal, (wake) => {
    void settled.then(wake);
    return () => {};
  });
  return work;
}

/** A generator whose `return` and `throw` end a pending `next`. Those of a plain one would queue up after it. */
export function interruptible<T>(
  parent: AbortSignal | undefined,
  generate: (signal: AbortSignal) => AsyncGenerator<T, void>,
): AsyncGenerator<T, void> {
  let cancellation: Cancellation | undefined;
  let isInterrupted = false;
  async function* run(): AsyncGenerator<T, void> {
    cancellation = new Cancellation(parent);
    try {
      yield* generate(cancellation.signal);
    } catch (error) {
      if (!isInterrupted) throw error;
    } finally {
      cancellation.release();
    }
  }
  const generator = run();
  const finish = generator.return.bind(generator);
  generator.return = (value) => {
    isInterrupted = true;
    cancellation?.cancel();
    return finish(value);
  };
  generator.throw = async (error) => {
    await generator.return();
    throw error;
  };
  return generator;
}
