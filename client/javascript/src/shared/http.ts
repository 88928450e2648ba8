// One HTTP exchange by `fetch`, and what its failure says about the request's fate.

import { messageOf } from "./causes.js";

export interface HttpRequest {
  url: string;
  method: string;
  headers: Record<string, string>;
  body?: string | Uint8Array<ArrayBuffer> | undefined;
  signal?: AbortSignal | undefined;
  /** The body of a successful response is left unread. */
  isStream?: boolean | undefined;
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

  constructor(cause: unknown) {
    this.cause = cause;
    this.kind = kindOf((cause as { cause?: SystemError } | undefined)?.cause);
  }

  get reason(): string {
    return messageOf(this.cause);
  }

  get mayHaveArrived(): boolean {
    return this.kind !== "unreachable" && this.kind !== "tls";
  }
}

/** Sends a request once. It follows no redirect, since `fetch` would turn some writes into reads. */
export async function exchange(request: HttpRequest, send: Fetch = fetch): Promise<Reply | NoResponse> {
  const { url, isStream, ...init } = request;
  try {
    const response = await send(url, { ...init, redirect: "manual" });
    const { status, headers } = response;
    if (isStream && response.ok) return { status, headers, text: "", stream: response.body };
    return { status, headers, text: await response.text(), stream: null };
  } catch (error) {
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
