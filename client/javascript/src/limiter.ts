// Bounds the requests in flight. Node.js opens a connection for each, and a node accepts only 1024.

import { waitFor } from "./cancellation.js";
import { failure } from "./errors.js";
import { IS_WORKERD } from "./shared/runtime.js";

/** workerd drops the promises of a cancelled request, which would never return their permits. */
const MAX_IN_FLIGHT = IS_WORKERD ? Infinity : 64;
const MAX_WAITING = 16_384;

export class Limiter {
  #inFlight = 0;
  /** In order of arrival. */
  readonly #waiting = new Set<() => void>();

  async run<T>(signal: AbortSignal, request: () => Promise<T>): Promise<T> {
    if (this.#inFlight < MAX_IN_FLIGHT) this.#inFlight++;
    else await this.#awaitPermit(signal);
    try {
      return await request();
    } finally {
      this.#passPermit();
    }
  }

  #awaitPermit(signal: AbortSignal): Promise<void> {
    if (this.#waiting.size >= MAX_WAITING) {
      const detail = `${MAX_WAITING} calls of this client are already waiting to be sent`;
      throw failure("over_limit", detail, "Await some before starting more, or use appendBatch", { retryable: true });
    }
    return waitFor(signal, (wake) => {
      this.#waiting.add(wake);
      return () => this.#waiting.delete(wake);
    });
  }

  #passPermit(): void {
    const [wake] = this.#waiting;
    if (wake === undefined) {
      this.#inFlight--;
      return;
    }
    this.#waiting.delete(wake);
    wake();
  }
}
