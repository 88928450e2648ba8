// The API client. The token stays in this tab, and is sent only as a header.

/** @import { Bytes, LogRecord } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | Uint8Array | null | undefined>} Query */

const TOKEN = "flexlog-token";
/** A stream has a comment every 15 s: one that misses three is dead. */
const SILENT_MS = 45_000;

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (/** @type {string} */ secret) => sessionStorage.setItem(TOKEN, secret),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** An error from the node, or with the code `unreachable`, the lack of a response. */
export class Problem extends Error {
  /** @param {{ code: string, detail: string, next_step: string }} problem */
  constructor({ code, detail, next_step }) {
    super(detail);
    this.code = code;
    this.nextStep = next_step;
  }

  static unreachable() {
    const next_step = "What is shown may be out of date. The page resumes when the node is back.";
    return new Problem({ code: "unreachable", detail: "", next_step });
  }
}

/** @param {string} name */
export function colorPath(name) {
  // URLs cannot hold these two names as they are.
  return `v1/colors/${encodeURIComponent(name === "." || name === ".." ? `${name} ` : name)}`;
}

/** @param {Bytes} value */
export function bytesOf(value) {
  if (typeof value === "string") return new TextEncoder().encode(value);
  return Uint8Array.fromBase64(value.base64);
}

/** @param {string} path @param {Query} query @param {AbortSignal} signal */
async function request(path, query, signal) {
  const encode = (/** @type {Query[string]} */ value) =>
    value instanceof Uint8Array
      ? Array.from(value, (byte) => `%${byte.toString(16).padStart(2, "0")}`).join("")
      : encodeURIComponent(String(value));
  const pairs = Object.entries(query).flatMap(([name, value]) => (value == null ? [] : `${name}=${encode(value)}`));
  const secret = token.get();
  const headers = new Headers(secret ? { Authorization: `Bearer ${secret}` } : {});
  const response = await fetch(pairs.length > 0 ? `${path}?${pairs.join("&")}` : path, { headers, signal, cache: "no-store" });
  if (response.ok) return response;
  const isProblem = response.headers.get("Content-Type") === "application/problem+json";
  throw isProblem ? new Problem(await response.json()) : Problem.unreachable();
}

/** @param {unknown} error @returns {never} */
function rethrow(error) {
  throw error instanceof Problem ? error : Problem.unreachable();
}

/**
 * @param {string} path
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {Promise<any>} the JSON of the answer
 */
export async function get(path, query, signal, seconds = 15) {
  const limited = AbortSignal.any([signal, AbortSignal.timeout(seconds * 1000)]);
  const answer = await request(path, query, limited).then((response) => response.json()).catch(rethrow);
  signal.throwIfAborted();
  return answer;
}

/**
 * Yields a color's records until the node ends the stream. `EventSource` would need the token in the URL.
 * @param {string} name
 * @param {Query} query
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<{ records: LogRecord[], length: number }>} with the length of the text that they came in
 */
export async function* follow(name, query, signal) {
  const end = new AbortController();
  let [rest, watchdog] = ["", 0];
  try {
    const response = await request(`${colorPath(name)}/follow`, query, AbortSignal.any([signal, end.signal]));
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    while (reader) {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => end.abort(), SILENT_MS);
      const { done, value } = await reader.read();
      if (done || signal.aborted) return;
      const events = (rest + value).split("\n\n");
      rest = events.pop() ?? "";
      const records = [];
      for (const event of events) {
        const lines = event.split("\n");
        const field = (/** @type {string} */ key) => lines.find((line) => line.startsWith(key))?.slice(key.length);
        const [kind, data] = [field("event: "), field("data: ")];
        if (data && kind === "problem") throw new Problem(JSON.parse(data));
        if (data && !kind) records.push(JSON.parse(data));
      }
      yield { records, length: value.length };
    }
  } catch (error) {
    rethrow(error);
  } finally {
    clearTimeout(watchdog);
    end.abort();
  }
}
