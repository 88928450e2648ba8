// One attempt of a request at one node, with its redirects.

import { type Address, redirect } from "./address.js";
import { notFlexLog, refused, unanswered } from "./failures.js";
import { type Json, parseJson } from "./json.js";
import { type ApiRequest, encodeQuery } from "./request.js";
import { type Fetch, NoResponse, type Reply, exchange } from "./shared/http.js";

const MAX_REDIRECTS = 5;

export interface Attempt {
  request: ApiRequest;
  address: Address;
  token: string;
  signal: AbortSignal;
  fetch: Fetch | undefined;
}

/** A successful response. */
export interface Answer {
  url: string;
  status: number;
  json: Json;
  stream: Reply["stream"];
}

function headersOf({ request, address, token }: Attempt): Record<string, string> {
  const headers = Object.entries({
    ...request.headers,
    authorization: address.basic ?? (token === "" ? undefined : `Bearer ${token}`),
    "content-type": typeof request.body === "string" ? "application/json" : undefined,
  });
  return Object.fromEntries(headers.filter((header): header is [string, string] => header[1] !== undefined));
}

function answerOf(url: string, request: ApiRequest, { status, headers, text, stream }: Reply): Answer {
  request.cluster?.check(url, headers);
  const type = headers.get("content-type") ?? "";
  if (request.isStream && (stream === null || !type.startsWith("text/event-stream"))) throw notFlexLog(url, status);
  if (request.isStream || status === 204) return { url, status, json: undefined, stream };
  try {
    return { url, status, json: parseJson(text), stream };
  } catch (cause) {
    // Without a length, only the content shows whether the body is complete.
    throw type.includes("json") ? unanswered(url, request, new NoResponse(cause)) : notFlexLog(url, status, cause);
  }
}

/** Throws a `FlexLogError` unless the request succeeds. */
export async function runAttempt(attempt: Attempt): Promise<Answer> {
  const { request, signal } = attempt;
  const { method, body, isStream, isUnsafeToRepeat: isSentOnce } = request;
  const headers = headersOf(attempt);
  const target = request.path + encodeQuery(request);
  let { address } = attempt;
  for (let redirects = 0; ; redirects++) {
    const { url } = address;
    const reply = await exchange(
      { server: url, target, method, headers, body, signal, isStream, isSentOnce },
      attempt.fetch,
    );
    if (reply instanceof NoResponse) throw unanswered(url, request, reply);
    if (reply.status >= 200 && reply.status < 300) return answerOf(url, request, reply);
    const next = redirect(address, request, reply, "authorization" in headers);
    if (next === undefined || redirects === MAX_REDIRECTS) throw refused(url, request, reply);
    address = next;
  }
}
