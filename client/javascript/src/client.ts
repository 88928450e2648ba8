// A cluster.

import { parseAddresses } from "./address.js";
import { interruptible } from "./cancellation.js";
import { type Color, decodeColor } from "./colors.js";
import { Connection, type Logger } from "./connection.js";
import { type RequestOptions, checkKey, checkMembers, checkText, checkTraceparent, entriesOf } from "./input.js";
import type { Json } from "./json.js";
import { Log } from "./log.js";
import { randomKey } from "./random.js";
import { type Batch, decodeNumbers, encodeBatch } from "./records.js";
import { type ApiRequest, ClusterCheck } from "./request.js";
import { IS_BROWSER } from "./shared/runtime.js";
import type { SeqNum } from "./seq-num.js";
import type { Fetch } from "./shared/http.js";
import { type TemporalDuration, isTemporalDuration, totalOf } from "./shared/temporal.js";
import { type TokenSource, tokenSource } from "./token.js";

export interface ClientOptions {
  /**
   * A node's HTTP address, or several: the next is used when one is unreachable. By default `$FLEXLOG_URL`, or that of
   * `flexlog up`. For a proxy it may have a path prefix and `user:password@`.
   */
  url?: string | readonly string[] | undefined;
  /** By default the content of `$FLEXLOG_TOKEN_FILE`, which may change, or `$FLEXLOG_TOKEN`. */
  token?: string | TokenSource | undefined;
  /** How long one attempt waits for the node. By default 60,000. */
  timeoutMs?: number | TemporalDuration | undefined;
  /**
   * After this time a call tries only the addresses that it has not tried yet. By default 30,000. It may be `Infinity`.
   */
  retryForMs?: number | TemporalDuration | undefined;
  /**
   * Gives a random `idempotencyKey` to each append that has none. By default only in browsers, which may send a request
   * again by themselves when its connection breaks.
   */
  idempotent?: boolean | undefined;
  /** Replaces the global `fetch`, for example to use a proxy or another CA. */
  fetch?: Fetch | undefined;
  /** By default warnings go to the console. */
  logger?: Logger | undefined;
}

export interface ColorsOptions extends RequestOptions {
  /** Also asks what each color holds. A color that is unreachable, or may not be read, has no stats. */
  stats?: boolean | undefined;
}

export interface AtomicOptions extends RequestOptions {
  /** A repetition with this key appends nothing and returns the same numbers, so the client retries a lost answer. */
  idempotencyKey?: string | undefined;
  /** A W3C trace context to keep with the records. */
  traceparent?: string | undefined;
}

/** The state of the cluster, as `flexlog status --json` prints it. */
export interface Status {
  cluster: string;
  healthy: boolean;
  [field: string]: unknown;
}

const CLIENT_OPTIONS = ["url", "token", "timeoutMs", "retryForMs", "idempotent", "fetch", "logger"] as const;
/** A longer timer would fire at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;
// oxlint-disable-next-line no-console -- the only log that all runtimes have
const CONSOLE: Logger = { warn: (message) => console.warn(`flexlog: ${message}`) };

function toMilliseconds(given: number | TemporalDuration, option: string, least: number): number {
  const what = `the option '${option}'`;
  const value = isTemporalDuration(given) ? totalOf(given, "milliseconds", what) : given;
  if (typeof value === "number" && value >= least) return value;
  throw new RangeError(`${what} is ${String(given)}: pass milliseconds or a Temporal.Duration, at least ${least} ms`);
}

/** A client of a cluster. Concurrent calls may share it. */
export class Client {
  readonly #connection: Connection;
  readonly #isIdempotent: boolean;

  /** Nothing is sent before the first call. */
  constructor(options: ClientOptions = {}) {
    checkMembers(options, CLIENT_OPTIONS, "a Client");
    const { timeoutMs = 60_000, retryForMs = 30_000, idempotent = IS_BROWSER, fetch, logger = CONSOLE } = options;
    if (fetch !== undefined && typeof fetch !== "function") {
      throw new TypeError("the option 'fetch' is not a function: pass one that works like the global fetch");
    }
    if (typeof logger?.warn !== "function") {
      throw new TypeError("the option 'logger' has no method 'warn': pass an object such as console");
    }
    this.#isIdempotent = idempotent;
    this.#connection = new Connection({
      addresses: parseAddresses(options.url),
      token: tokenSource(options.token, (message) => logger.warn(message)),
      timeoutMs: Math.min(toMilliseconds(timeoutMs, "timeoutMs", 1), MAX_TIMER_MS),
      retryForMs: toMilliseconds(retryForMs, "retryForMs", 0),
      fetch,
      logger,
    });
  }

  /** The log of this name. The first append creates it. */
  color(name: string): Log {
    return new Log(this.#connection, name, this.#isIdempotent);
  }

  /** All colors, in the order of their names. */
  colors(options: ColorsOptions = {}): AsyncGenerator<Color, void> {
    checkMembers(options, ["stats", "signal"], "colors");
    const { stats = false } = options;
    return interruptible(options.signal, (signal) => this.#colors(stats, signal));
  }

  async *#colors(stats: boolean, signal: AbortSignal): AsyncGenerator<Color, void> {
    const query = stats ? { limit: 100, stats: true } : { limit: 1000 };
    const request: ApiRequest = { method: "GET", path: "/v1/colors", query, cluster: new ClusterCheck(), signal };
    for (;;) {
      const { colors, next } = await this.#connection.call(request, (json) => ({
        colors: json.colors.map(decodeColor) as Color[],
        next: json.next as string | null,
      }));
      yield* colors;
      if (next == null) return;
      request.query = { ...query, after: next };
    }
  }

  /**
   * Appends a batch to each of several colors, by their names: every reader finds all of the records, or none.
   *
   * Each color must be on one shard.
   */
  async appendAtomic<Name extends string>(
    batches: Readonly<Record<Name, Batch>>,
    options: AtomicOptions = {},
  ): Promise<Record<Name, SeqNum[]>> {
    checkMembers(options, ["idempotencyKey", "traceparent", "signal"], "appendAtomic");
    const key = checkKey(options.idempotencyKey) ?? (this.#isIdempotent ? randomKey() : undefined);
    const parts = entriesOf<string, Batch>(batches, "the batches of appendAtomic").map(([name, batch]) => ({
      color: checkText(name, "the name of a color"),
      records: encodeBatch(batch),
    }));
    const request: ApiRequest = {
      method: "POST",
      path: "/v1/atomic",
      headers: { "idempotency-key": key, traceparent: checkTraceparent(options.traceparent) },
      body: JSON.stringify({ parts }),
      isUnsafeToRepeat: key === undefined,
      signal: options.signal,
    };
    const decode = (json: Json) => parts.map(({ color }, index) => [color, decodeNumbers(json.parts[index])]);
    return Object.fromEntries(await this.#connection.call(request, decode));
  }

  /** The state of the cluster. */
  async status(options: RequestOptions = {}): Promise<Status> {
    checkMembers(options, ["signal"], "status");
    return this.#connection.call({ method: "GET", path: "/v1/status", signal: options.signal }, (json) => {
      checkText(json.cluster, "the cluster's id");
      return json;
    });
  }

  /** Ends followers without an error. Calls in flight and later calls fail. An idle client needs no closing. */
  close(): void {
    this.#connection.close();
  }
}
