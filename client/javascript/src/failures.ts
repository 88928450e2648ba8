// Turns a failed attempt into an error, whether the node, a proxy or the network caused it.

import { FlexLogError, type Problem, errorOf, failure } from "./errors.js";
import type { ApiRequest } from "./request.js";
import { IS_BROWSER } from "./shared/runtime.js";
import { messageOf } from "./shared/causes.js";
import type { NoResponse, Reply } from "./shared/http.js";

const MAX_RETRY_AFTER_SECONDS = 24 * 3600;
const FEWER_TAGS = "Use fewer tags and conditions, or raise the proxy's limit";

/** Statuses with which a proxy refuses a request without passing it on. */
const PROXY_REFUSALS = new Map<number, [code: string, reason: string, step: string]>([
  [401, ["unauthenticated", "it needs valid credentials", "Put them into the URL: https://USER:PASSWORD@HOST"]],
  [403, ["denied", "access is forbidden", "Check the proxy's access rules"]],
  [408, ["unavailable", "the request arrived too slowly", "Try again, or send smaller batches"]],
  [413, ["too_large", "the body is too large", "Send less at once, or raise its limit (nginx: client_max_body_size)"]],
  [414, ["too_large", "the URL is too long", FEWER_TAGS]],
  [429, ["over_limit", "too many requests", "Send fewer requests, or raise retryForMs or the proxy's rate limit"]],
  [431, ["too_large", "the headers are too large", FEWER_TAGS]],
]);

/** The error of an attempt that got no complete response. */
export function unanswered(url: string, request: ApiRequest, lost: NoResponse): FlexLogError {
  if (lost.kind === "tls") {
    const step = "Check that the node serves HTTPS, and name the certificate of its CA in NODE_EXTRA_CA_CERTS";
    return errorOf({ code: "tls", detail: `TLS with ${url} failed: ${lost.reason}`, next_step: step }, lost.cause);
  }
  const origin = IS_BROWSER ? " with --http-origin for this page" : "";
  const isUnknown = lost.mayHaveArrived && request.method !== "GET";
  const otherPort = "does not speak HTTP: it may be the node's port for the command and the Rust client";
  const problem = {
    code: "unavailable",
    detail: lost.kind === "not_http" ? `${url} ${otherPort}` : `${url} does not answer: ${lost.reason}`,
    next_step: `Check that the node is running${origin}, and that this is the address that it prints after \`http\``,
    retryable: !isUnknown,
    outcome_unknown: isUnknown,
  };
  return errorOf(problem, lost.cause);
}

/** `Retry-After` has either seconds or a date. */
function retryAfter(headers: Headers): Partial<Problem> {
  const value = headers.get("retry-after") ?? "";
  const seconds = /^[\d.]+$/.test(value) ? Number(value) : (Date.parse(value) - Date.now()) / 1000;
  return seconds > 0 ? { retry_after: Math.min(seconds, MAX_RETRY_AFTER_SECONDS) } : {};
}

export function parseProblem(text: string): Problem | undefined {
  try {
    const problem = JSON.parse(text) as Problem;
    const isProblem = [problem.code, problem.detail, problem.next_step].every((field) => typeof field === "string");
    return isProblem ? problem : undefined;
  } catch {
    return undefined;
  }
}

/** The error of a response that is not a success. */
export function refused(url: string, request: ApiRequest, { status, headers, text }: Reply): FlexLogError {
  const more = { status, ...retryAfter(headers) };
  const problem = parseProblem(text);
  if (problem !== undefined) return errorOf({ ...problem, ...more });

  const refusal = PROXY_REFUSALS.get(status);
  if (refusal !== undefined) {
    const [code, reason, step] = refusal;
    const detail = `a proxy at ${url} refused the request with status ${status}: ${reason}`;
    return failure(code, detail, step, { ...more, retryable: status === 408 || status === 429 });
  }
  const isWrite = request.method !== "GET";
  if (status >= 500) {
    // The proxy may have passed the request on. That includes 503, which Envoy sends when it loses the node.
    const detail = `a proxy at ${url} answers with status ${status}`;
    const step = "Check that the node is running, and that the proxy can reach it";
    return failure("unavailable", detail, step, { ...more, retryable: !isWrite, outcome_unknown: isWrite });
  }
  const location = headers.get("location")?.split("?")[0];
  if (status === 0 || (status < 400 && location !== undefined)) {
    const detail = `${url} redirects to ${location ?? "an address that the browser hides"}`;
    const step = "If a node is there, use that address. If it is a login page, exempt the paths below /v1/ from it";
    return failure("not_flexlog", detail, step, more);
  }
  return notFlexLog(url, status);
}

export function notFlexLog(url: string, status: number, cause?: unknown): FlexLogError {
  const detail = `${url} answers with status ${status}, but not as FlexLog does`;
  const step = "Use the address that the node prints after `http`, or the proxy's address with its path prefix";
  return errorOf({ code: "not_flexlog", detail, next_step: step, status }, cause);
}

function adviceInDoubt(request: ApiRequest, key: string | undefined): string {
  if (key !== undefined) return `It may have been appended: repeat it with idempotencyKey "${key}" to append it once`;
  if (!request.isUnsafeToRepeat) return "It may have taken effect, and is safe to repeat";
  const isAppend = /\/(?:records|batch)$|^\/v1\/atomic$/.test(request.path);
  if (!isAppend) return "It may have taken effect: check before repeating it";
  return "It may have been appended: read before repeating it. With an idempotencyKey the client would retry";
}

/** The error of a request of which some attempt may have taken effect. `last` is what has ended the attempts. */
export function inDoubt(request: ApiRequest, last: unknown): FlexLogError {
  const key = request.headers?.["idempotency-key"];
  const { code, detail } =
    last instanceof FlexLogError ? last.problem : { code: "aborted", detail: `the call was ended: ${messageOf(last)}` };
  const problem = { code, detail, next_step: adviceInDoubt(request, key), outcome_unknown: true, idempotency_key: key };
  return errorOf(problem, last);
}
