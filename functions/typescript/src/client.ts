// A client of a worker's HTTP API.

import type { CallArguments, CallId, Delivery, Recipient, Target } from "./definitions.js";
import { encodeDelivery, encodeInput } from "./definitions.js";
import { type Duration, toSeconds } from "./duration.js";
import { Failure } from "./errors.js";
import { type Returned, encode, encodeText, findInexact, markInexact } from "./json.js";
import { NoResponse, exchange, parseAddress, withoutTrailingSlash } from "./shared/http.js";
import { mayHaveInexact } from "./shared/numbers.js";
import { checkOptions } from "./shared/options.js";

export interface ClientOptions {
  /** The worker's address, such as `http://127.0.0.1:8080`. */
  url: string;
  /** A bearer token, if the worker requires one. */
  token?: string | undefined;
}

export interface RequestOptions {
  /** Aborts the request. The call itself goes on. */
  signal?: AbortSignal | undefined;
}

export interface MessageOptions extends RequestOptions {
  /** Requests with the same key are one call or message, so they can be repeated safely. */
  idempotencyKey?: string | undefined;
}

export interface StartOptions extends MessageOptions {
  /** Starts the call after this time, rounded up to whole seconds. */
  after?: Duration | undefined;
  /** The W3C trace context that the call continues. */
  traceparent?: string | undefined;
}

export interface SettleOptions extends RequestOptions {
  /** Throws a `WorkerError` with the status 409 if the answer is ignored, for example because another came first. */
  strict?: boolean | undefined;
}

export const START_OPTIONS = ["idempotencyKey", "after", "traceparent", "signal"];
export const MESSAGE_OPTIONS = ["idempotencyKey", "signal"];

/** A worker could not be reached, has refused a request, or cannot finish a call now. */
export class WorkerError extends Error {
  override name = "WorkerError";
  /** The HTTP status, such as 500 for a stuck call or 503 for a delayed one. Undefined without a response. */
  readonly status: number | undefined;
  /** The stuck or delayed call. It is kept, and `Client.result` waits for it again. */
  readonly callId: string | undefined;

  constructor(message: string, status?: number, options?: { cause?: unknown; callId?: string | undefined }) {
    checkOptions(options, ["cause", "callId"], "a WorkerError");
    super(message, options);
    this.status = status;
    this.callId = options?.callId;
  }
}

function segment(text: string, what: string): string {
  encodeText(text, what);
  // URL parsers remove such segments, even if they are percent-encoded.
  if (/^\.{0,2}$/.test(text)) throw new TypeError(`${what} cannot be '${text}' in a URL: choose another`);
  return encodeURIComponent(text);
}

function pathOf({ name, key }: Target<never, unknown>): string {
  const path = `/${segment(name, "the name of a function")}`;
  return key === null ? path : `${path}/${segment(key, "a key")}`;
}

function headersOf({ idempotencyKey, traceparent }: StartOptions): Record<string, string> {
  const headers: Record<string, string> = {};
  if (traceparent !== undefined) headers.traceparent = traceparent;
  if (idempotencyKey !== undefined) {
    encodeText(idempotencyKey, "an idempotency key");
    if (/^ | $|\p{Cc}/u.test(idempotencyKey)) {
      throw new TypeError("an idempotency key must have no control characters, and no spaces at either end");
    }
    // The worker reads the header as UTF-8, and fetch sends one byte for each character.
    headers["idempotency-key"] = String.fromCharCode(...new TextEncoder().encode(idempotencyKey));
  }
  return headers;
}

function decodeResponse(status: number, text: string, url: string): unknown {
  const reviver = mayHaveInexact(text) ? markInexact : undefined;
  let value: unknown;
  try {
    value = status === 204 ? null : JSON.parse(text, reviver);
  } catch {
    throw new WorkerError(`${url} answered ${status} without JSON: is it a worker? ${text.slice(0, 200)}`, status);
  }
  if (status >= 300) {
    const { error, kind, id } = (value ?? {}) as Record<string, unknown>;
    const message = String(error ?? text);
    if (status === 422) throw new Failure(message);
    if (kind === "cancelled" || kind === "deadlock") throw new Failure(message, { kind });
    throw new WorkerError(message, status, { callId: typeof id === "string" ? id : undefined });
  }
  const inexact = reviver && findInexact(value);
  if (inexact !== undefined) throw new WorkerError(`the call has ended, but ${inexact}`, status);
  return value;
}

/** Starts and controls calls from outside. A call's failure is a `Failure`, and any other error a `WorkerError`. */
export class Client {
  readonly #url: string;
  readonly #headers: Record<string, string> = { "content-type": "application/json" };

  constructor(options: ClientOptions) {
    checkOptions(options, ["url", "token"], "a Client");
    const { url, token } = options;
    this.#url = withoutTrailingSlash(parseAddress(url));
    if (token) this.#headers.authorization = `Bearer ${token.trim()}`;
  }

  /** Calls a function, and waits for its result. */
  async call<I, O>(
    target: Target<I, O>,
    ...[input, options]: CallArguments<NoInfer<I>, StartOptions>
  ): Promise<Returned<O>> {
    return (await this.#start(target, input, options, [])) as Returned<O>;
  }

  /** Starts a function, and returns the call's id once the call is durable. */
  async send<I, O>(
    target: Target<I, O>,
    ...[input, options]: CallArguments<NoInfer<I>, StartOptions>
  ): Promise<CallId<O>> {
    return ((await this.#start(target, input, options, ["wait=no"])) as { id: string }).id;
  }

  #start(target: Target<never, unknown>, input: unknown, options: StartOptions | undefined, query: string[]) {
    const body = encodeInput(target, input);
    checkOptions(options, START_OPTIONS, "a call");
    const after = Math.ceil(toSeconds(options?.after ?? 0, "the option 'after'"));
    if (after > 0) query.push(`after=${after}s`);
    return this.#request("POST", pathOf(target) + (query.length > 0 ? `?${query.join("&")}` : ""), options, body);
  }

  /** Waits for the result of a call, however long that takes. */
  async result<O = unknown>(id: CallId<O>, options?: RequestOptions): Promise<Returned<O>> {
    checkOptions(options, ["signal"], "a request");
    return (await this.#request("GET", `/calls/${segment(id, "a call's id")}`, options)) as Returned<O>;
  }

  /** Cancels a call. It may go on for a while to undo its changes; `result` waits for that. */
  async cancel(id: string, options?: RequestOptions): Promise<void> {
    checkOptions(options, ["signal"], "a request");
    await this.#request("POST", `/calls/${segment(id, "a call's id")}/cancel`, options);
  }

  /** Resolves a promise of `ctx.promise()`. */
  async resolve(id: string, value?: unknown, options?: SettleOptions): Promise<void> {
    await this.#settle(id, `{"done":${encode(value ?? null, "the value of a promise")}}`, options);
  }

  /** Makes a promise of `ctx.promise()` fail. */
  async reject(id: string, message: string, options?: SettleOptions): Promise<void> {
    await this.#settle(id, `{"fail":${encodeText(message, "the message")}}`, options);
  }

  #settle(id: string, body: string, options: SettleOptions | undefined): Promise<unknown> {
    checkOptions(options, ["signal", "strict"], "a request");
    const path = `/promises/${segment(id, "a promise's id")}${options?.strict ? "?strict=yes" : ""}`;
    return this.#request("POST", path, options, body);
  }

  /** Sends a signal for `ctx.signal(name)`, and returns the id of the call that got it. By id it is safe to repeat. */
  async signal(to: Recipient, name: string, value?: unknown, options?: RequestOptions): Promise<CallId> {
    checkOptions(options, ["signal"], "a request");
    return this.#deliver("signal", to, name, value, options);
  }

  /** Sends a message for `ctx.receive(name)`, and returns the id of the call that got it. */
  async sendMessage(to: Recipient, name: string, value?: unknown, options?: MessageOptions): Promise<CallId> {
    checkOptions(options, MESSAGE_OPTIONS, "a message");
    return this.#deliver("message", to, name, value, options);
  }

  async #deliver(kind: Delivery, to: Recipient, name: string, value: unknown, options?: MessageOptions) {
    const body = encodeDelivery(kind, to, name, value);
    const call = typeof to === "string" ? `/calls/${segment(to, "a call's id")}` : pathOf(to);
    const path = `${call}/${kind}s/${segment(name, `the name of a ${kind}`)}`;
    return ((await this.#request("POST", path, options, body)) as { id: string }).id;
  }

  async #request(method: "GET" | "POST", path: string, options: StartOptions | undefined, body?: string) {
    const { signal, ...others } = options ?? {};
    const isRepeatable = method === "GET" || others.idempotencyKey !== undefined;
    const headers = { ...this.#headers, ...headersOf(others) };
    const request = { server: this.#url, target: path, method, body, signal, headers };
    for (;;) {
      const reply = await exchange({ ...request, isSentOnce: true });
      if (!(reply instanceof NoResponse)) return decodeResponse(reply.status, reply.text, this.#url);
      signal?.throwIfAborted();
      if (reply.kind === "slow" && isRepeatable) continue;
      const advice =
        isRepeatable || !reply.mayHaveArrived ? "Send the request again" : "The request may have taken effect";
      const message = `no response from the worker at ${this.#url}: ${reply.reason}. ${advice}`;
      throw new WorkerError(message, undefined, { cause: reply.cause });
    }
  }
}
