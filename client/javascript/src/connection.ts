// Sends requests, and retries them where that cannot duplicate their effect.

import type { Address } from "./address.js";
import { type Answer, runAttempt } from "./attempt.js";
import { Cancellation, abortable, pause } from "./cancellation.js";
import { ConditionFailed, FlexLogError, OutcomeUnknown, Unauthenticated, failure } from "./errors.js";
import { inDoubt, notFlexLog } from "./failures.js";
import type { Json } from "./json.js";
import { Limiter } from "./limiter.js";
import type { ApiRequest } from "./request.js";
import type { Fetch } from "./shared/http.js";
import type { TokenSource } from "./token.js";

/** A call that is aborted after waiting this long sends later calls to the next node. */
const SLOW_MS = 500;

/** Where the client reports what it repairs by itself. `console` fits. */
export interface Logger {
  /** A request is retried. */
  debug?(message: string): void;
  /** A follower was interrupted, or the token file cannot be read. */
  warn(message: string): void;
}

export interface Settings {
  addresses: Address[];
  token: TokenSource;
  timeoutMs: number;
  retryForMs: number;
  fetch: Fetch | undefined;
  logger: Logger;
}

/** An answer, and the means to stop its stream. */
export interface OpenAnswer extends Answer {
  cancellation: Cancellation;
  /** Which of the client's addresses has answered. */
  addressIndex: number;
}

/** The milliseconds to wait after so many retries: exponential, with jitter so that clients do not return together. */
export function backoff(retries: number, error: FlexLogError): number {
  const longest = Math.min(50 * 2 ** retries, 2000);
  return (longest * (1 + Math.random())) / 2 + 1000 * (error.problem.retry_after ?? 0);
}

/** Whether another node might have served the request. */
export function isNodeFailure(error: FlexLogError): boolean {
  return error.code === "unavailable" || error.code === "timeout";
}

function closed(): FlexLogError {
  return failure("closed", "the client is closed", "Create a new Client");
}

export class Connection {
  readonly #settings: Settings;
  readonly #limiter = new Limiter();
  /** Not one signal for all, since workerd does not let a request use the signal of another. */
  readonly #calls = new Set<Cancellation>();
  #addressIndex = 0;
  #isClosed = false;

  constructor(settings: Settings) {
    this.#settings = settings;
  }

  get logger(): Logger {
    return this.#settings.logger;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  close(): void {
    this.#isClosed = true;
    for (const call of this.#calls) call.cancel(closed());
  }

  /** Starts a call that `signal` and {@link close} cancel. It must be passed to {@link end}. */
  begin(signal: AbortSignal | undefined): Cancellation {
    if (this.#isClosed) throw closed();
    const call = new Cancellation(signal);
    this.#calls.add(call);
    return call;
  }

  end(call: Cancellation): void {
    call.release();
    this.#calls.delete(call);
  }

  /** Sends later requests to the address after this one, unless another request has moved on already. */
  leave(addressIndex: number): void {
    if (this.#addressIndex === addressIndex) this.#addressIndex = (addressIndex + 1) % this.#settings.addresses.length;
  }

  /** Sends a request, and decodes the JSON of its answer. */
  async call<T>(request: ApiRequest, decode: (json: Json) => T): Promise<T> {
    const call = this.begin(request.signal);
    const { url, status, json } = await this.send(request, call.signal).finally(() => this.end(call));
    try {
      return decode(json);
    } catch (cause) {
      throw notFlexLog(url, status, cause);
    }
  }

  /** Makes the attempts of a call. Its error covers them all: it is `OutcomeUnknown` if any may have taken effect. */
  async send(request: ApiRequest, signal: AbortSignal): Promise<OpenAnswer> {
    const deadline = performance.now() + this.#settings.retryForMs;
    const untried = new Set(this.#settings.addresses.keys());
    let isInDoubt = false;
    let hasRenewedToken = false;
    try {
      for (let retries = 0; ; retries++) {
        const token = await this.#token(signal);
        const outcome = await this.#limiter.run(signal, () => this.#attempt(request, token, untried, signal));
        if (!(outcome instanceof FlexLogError)) return outcome;
        isInDoubt ||= outcome instanceof OutcomeUnknown;
        signal.throwIfAborted();
        if (outcome instanceof Unauthenticated && !hasRenewedToken) {
          hasRenewedToken = true;
          if ((await this.#token(signal)) !== token) continue;
        }
        const mayRepeat = outcome instanceof OutcomeUnknown ? !request.isUnsafeToRepeat : outcome.retryable;
        const wanted = backoff(retries, outcome);
        const isLate = performance.now() + wanted > deadline;
        // One frozen node can use up all the time, so each address still gets an attempt.
        const mayFailOver = isNodeFailure(outcome) && untried.size > 0;
        if (!mayRepeat || (isLate && !mayFailOver)) throw outcome;
        const delay = isLate ? 0 : wanted;
        const { method, path } = request;
        this.logger.debug?.(`retrying ${method} ${path} in ${Math.round(delay)} ms: ${outcome.problem.detail}`);
        await pause(delay, signal);
      }
    } catch (error) {
      // The node checks conditions after the key, so a false one proves that no earlier attempt has succeeded.
      throw isInDoubt && !(error instanceof ConditionFailed) ? inDoubt(request, error) : error;
    }
  }

  /** The current token. The caller's function may never return. */
  async #token(signal: AbortSignal): Promise<string> {
    const { token: source, timeoutMs } = this.#settings;
    const token = source();
    if (typeof token === "string") return token;
    const cancellation = new Cancellation(signal);
    try {
      return await cancellation.limit(timeoutMs, abortable(token, cancellation.signal));
    } catch (error) {
      if (signal.aborted || !cancellation.signal.aborted) throw error;
      const detail = `the function of the option 'token' has not returned within ${timeoutMs} ms`;
      throw failure("timeout", detail, "Check the service that it asks, or raise timeoutMs", { retryable: true });
    } finally {
      cancellation.release();
    }
  }

  /** The current address, unless it has failed this call already and another has not. */
  #chooseAddress(untried: Set<number>): number {
    const candidates = [...untried];
    return candidates.find((index) => index >= this.#addressIndex) ?? candidates[0] ?? this.#addressIndex;
  }

  /** Tries one node. If it does not serve, removes it from `untried` and moves on to the next. */
  async #attempt(
    request: ApiRequest,
    token: string,
    untried: Set<number>,
    signal: AbortSignal,
  ): Promise<OpenAnswer | FlexLogError> {
    signal.throwIfAborted();
    const { addresses, timeoutMs, fetch } = this.#settings;
    const index = this.#chooseAddress(untried);
    const started = performance.now();
    const cancellation = new Cancellation(signal);
    try {
      const attempt = { request, address: addresses[index]!, token, signal: cancellation.signal, fetch };
      return { ...(await cancellation.limit(timeoutMs, runAttempt(attempt))), cancellation, addressIndex: index };
    } catch (error) {
      cancellation.cancel();
      if (!(error instanceof FlexLogError)) throw error;
      // A caller with a shorter timeout than the client's would otherwise never leave a frozen node.
      const isSlow = performance.now() - started >= SLOW_MS;
      const hasFailed = signal.aborted ? isSlow : isNodeFailure(error);
      if (hasFailed) {
        untried.delete(index);
        this.leave(index);
      }
      return error;
    }
  }
}
