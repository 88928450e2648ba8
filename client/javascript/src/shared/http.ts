// One HTTP exchange by `fetch`, and what its failure says about the request's fate.

import { messageOf } from "./causes.js";
import { poolOf } from "./pool.js";
import { IS_BROWSER, IS_WORKERD } from "./runtime.js";

export interface HttpRequest {
  /** The URL up to its path prefix. */
  server: string;
  /** The path and the query. */
  target: string;
  method: string;
  headers: Record<string, string>;
  body?: string | Uint8Array<ArrayBuffer> | undefined;
  signal?: AbortSignal | undefined;
  /** The body of a successful response is left unread. */
  isStream?: boolean | undefined;
  /** The caller will not repeat it if its connection turns out to be dead. */
  isSentOnce?: boolean | undefined;
}

export interface Reply {
  /** 0 for a redirect in a browser, which hides it. */
  status: number;
  headers: Headers;
  /** Empty for a stream. */
  text: string;
  stream: ReadableStream<Uint8Array> | null;
}

/** The part of the global `fetch` that is used. */
export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

/**
 * - `unreachable`, `tls`: no connection was made, so the request was not sent.
 * - `slow`: Node.js gave up after five minutes without a response.
 * - `not_http`: the peer has answered in another protocol.
 * - `broken`: anything else. Only Node.js reports causes, so elsewhere every failure is of this kind.
 */
type Kind = "unreachable" | "tls" | "slow" | "not_http" | "broken";

const HANDSHAKE_FAILURE = /CERT|^UNABLE_TO_|^ERR_SSL_(?:WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG)$/;

/** The cause of a failed `fetch` in Node.js. A host with several addresses has `errors`, one for each. */
interface SystemError {
  name?: unknown;
  code?: unknown;
  syscall?: unknown;
  errors?: SystemError[];
}

function kindOf(cause: SystemError | undefined): Kind {
  const { name, code, syscall } = cause?.errors?.at(-1) ?? cause ?? {};
  if (syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT") return "unreachable";
  if (code === "UND_ERR_HEADERS_TIMEOUT") return "slow";
  if (name === "HTTPParserError") return "not_http";
  return HANDSHAKE_FAILURE.test(String(code)) ? "tls" : "broken";
}

/** An exchange that has ended without a complete response. */
export class NoResponse {
  readonly cause: unknown;
  readonly kind: Kind;

  constructor(cause: unknown, kind?: Kind) {
    this.cause = cause;
    this.kind = kind ?? kindOf((cause as { cause?: SystemError } | undefined)?.cause);
  }

  get reason(): string {
    return messageOf(this.cause);
  }

  get mayHaveArrived(): boolean {
    return this.kind !== "unreachable" && this.kind !== "tls";
  }
}

let cacheOption: { cache?: "no-store" } | undefined;

/** Frameworks such as Next.js cache even a POST unless it opts out, whatever its response says. */
function detectCacheOption(): { cache?: "no-store" } {
  const option = { method: "GET", cache: "no-store" } as const;
  try {
    // workerd refuses the option before the compatibility date 2024-11-11. It obeys the response's Cache-Control.
    if (typeof Request === "function") void new Request("http://localhost", option);
    return { cache: option.cache };
  } catch {
    return {};
  }
}

/** Waits for work that never rejects, or until the signal aborts. */
function untilAborted(work: Promise<void>, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve) => {
    const end = () => resolve(signal?.removeEventListener("abort", end));
    signal?.addEventListener("abort", end);
    if (signal?.aborted) end();
    void work.then(end);
  });
}

/** Sends a request once. It follows no redirect, since `fetch` would turn some writes into reads. */
export async function exchange(request: HttpRequest, send: Fetch = fetch): Promise<Reply | NoResponse> {
  // Their connections belong to the host, which is not frozen with the script.
  if (IS_BROWSER || IS_WORKERD) return fetchUncached(request, send);
  const { server, signal } = request;
  const pool = poolOf(send, server);
  const refreshing = request.isSentOnce ? pool.refresh((...args) => probe(request, send, ...args)) : undefined;
  if (refreshing !== undefined) {
    await untilAborted(refreshing, signal);
    if (signal?.aborted) return new NoResponse(signal.reason, "unreachable");
  }
  return pool.use(() => fetchUncached(request, send), request.isStream ? signal : undefined);
}

/** Any outcome will do. The credentials are for a proxy, which may count requests without them as failed logins. */
function probe(
  { server, headers: { authorization } }: HttpRequest,
  send: Fetch,
  own: Record<string, string>,
  signal: AbortSignal,
) {
  const headers = authorization === undefined ? own : { ...own, authorization };
  return Promise.allSettled([fetchUncached({ server, target: "/health", method: "GET", headers, signal }, send)]);
}

async function fetchUncached(request: HttpRequest, send: Fetch): Promise<Reply | NoResponse> {
  // React and Next.js answer equal GETs of one rendering from memory, unless they have a signal.
  const { server, target, method, body, isStream, signal = new AbortController().signal } = request;
  cacheOption ??= detectCacheOption();
  try {
    const init = { method, headers: request.headers, body, signal, ...cacheOption };
    const response = await send(server + target, { ...init, redirect: "manual" });
    const { status, headers } = response;
    if (isStream && response.ok) return { status, headers, text: "", stream: response.body };
    return { status, headers, text: await response.text(), stream: null };
  } catch (error) {
    // Next.js throws this to end the prerendering of a page with an uncached request, and must get it back.
    if ((error as { digest?: unknown } | undefined)?.digest === "DYNAMIC_SERVER_USAGE") throw error;
    return new NoResponse(error);
  }
}

/** Parses a URL whose scheme defaults to `http`. */
export function parseAddress(address: string): URL {
  return new URL(address.includes("://") ? address : `http://${address}`);
}

export function withoutTrailingSlash(url: URL): string {
  return url.href.replace(/\/+$/, "");
}
