// A request to the API, before a node is chosen for it.

import { type Bytes, percentEncode } from "./bytes.js";
import { failure } from "./errors.js";
import type { SeqNum } from "./seq-num.js";

type Value = string | number | boolean | SeqNum | Bytes | undefined;

export interface ApiRequest {
  method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  path: string;
  /** A list repeats its parameter. Undefined values are left out, also of `headers`. */
  query?: Record<string, Value | Bytes[]>;
  headers?: Record<string, string | undefined>;
  /** A string is JSON. */
  body?: Bytes | string;
  /** A second attempt could duplicate its effect. */
  isUnsafeToRepeat?: boolean;
  isStream?: boolean;
  cluster?: ClusterCheck;
  signal?: AbortSignal | undefined;
}

export function encodeQuery({ query = {} }: ApiRequest): string {
  const parameters = [];
  for (const [name, values] of Object.entries(query)) {
    for (const value of Array.isArray(values) ? values : [values]) {
      if (value === undefined) continue;
      const encoded = ArrayBuffer.isView(value) ? percentEncode(value) : encodeURIComponent(String(value));
      parameters.push(`${name}=${encoded}`);
    }
  }
  return parameters.length === 0 ? "" : `?${parameters.join("&")}`;
}

/** Checks that all answers to one reader come from one cluster, since its position means nothing in another. */
export class ClusterCheck {
  #cluster: string | undefined;

  check(url: string, headers: Headers): void {
    // A proxy may remove the header.
    const cluster = headers.get("flexlog-cluster") ?? this.#cluster;
    this.#cluster ??= cluster;
    if (cluster === this.#cluster) return;
    const detail = `the reader's position belongs to cluster ${this.#cluster}, but ${url} is of ${cluster}`;
    const step = "Read again from the start, or from the same position if that cluster was restored from a backup";
    throw failure("beyond_tail", detail, step);
  }
}
