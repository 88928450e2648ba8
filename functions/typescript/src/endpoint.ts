// What all mounts share: the options, and the checks before a request's body is read.

import { Catalog } from "./catalog.js";
import type { Definition } from "./definitions.js";
import { Exchange, type Output } from "./exchange.js";
import { type Mac, createMac } from "./platform.js";
import { CONTENT_TYPE } from "./protocol.js";
import { environmentVariable } from "./shared/environment.js";
import { checkOptions } from "./shared/options.js";
import { type LineVerifier, skipMacs, verifyHeader } from "./signature.js";
import { containRejections } from "./turns.js";

export interface HandlerOptions {
  functions: readonly Definition[];
  /** The version of this code. Without it, the worker numbers the deployment. */
  version?: number | undefined;
  /** The keys that a worker may sign with, as an array or separated by commas. FLEXLOG_SIGNING_KEY by default. */
  signingKey?: string | readonly string[] | undefined;
  /** Checks no signatures, so whoever reaches the handler can run its effects. */
  allowUnsigned?: boolean | undefined;
  /** Set this to false if the server cannot respond while it still reads the request. The worker also tests that. */
  streaming?: boolean | undefined;
}

const HANDLER_OPTIONS = ["functions", "version", "signingKey", "allowUnsigned", "streaming"];

export const SIGNATURE_HEADER = "flexlog-signature";
export const KEY_VARIABLE = "FLEXLOG_SIGNING_KEY";
export const NO_KEY =
  `the handler has no signing key: set ${KEY_VARIABLE} or the option signingKey to the worker's key, ` +
  "or set allowUnsigned: true";

/** Proxies must neither buffer nor compress the response. */
export const RESPONSE_HEADERS = {
  "content-type": CONTENT_TYPE,
  "cache-control": "no-store, no-transform",
  "x-accel-buffering": "no",
};

export interface RequestHead {
  method: string | undefined;
  contentType: string | undefined;
  signature: string | undefined;
  /** The value of FLEXLOG_SIGNING_KEY in a runtime that passes its variables with each request. */
  boundKey?: string | undefined;
}

export interface Refusal {
  status: number;
  headers: Record<string, string>;
  body: string;
}

export function refusal(status: number, error: string): Refusal {
  const headers = { "content-type": "application/json", ...(status === 405 && { allow: "POST" }) };
  return { status, headers, body: `${JSON.stringify({ error })}\n` };
}

export class Endpoint {
  readonly #catalog: Catalog;
  readonly #allowsUnsigned: boolean;
  #keys: Mac[];

  /** `mountOptions` names the further options that the mount reads itself. */
  constructor(options: HandlerOptions, mountOptions: readonly string[] = []) {
    checkOptions(options, [...HANDLER_OPTIONS, ...mountOptions], "a handler");
    this.#catalog = new Catalog(options.functions, options.version, options.streaming ?? true);
    this.#allowsUnsigned = options.allowUnsigned === true;
    this.#keys = this.#allowsUnsigned ? [] : this.#load(options.signingKey ?? environmentVariable(KEY_VARIABLE));
    containRejections();
  }

  get refusesEverything(): boolean {
    return !this.#allowsUnsigned && this.#keys.length === 0;
  }

  #load(keys: string | readonly string[] = []): Mac[] {
    const list = typeof keys === "string" ? keys.split(",").map((key) => key.trim()) : keys;
    return list.filter(Boolean).map(createMac);
  }

  /** Returns what {@link open} needs, or the response that refuses the request. */
  async admit({ method, contentType, signature, boundKey }: RequestHead): Promise<LineVerifier | Refusal> {
    const advice = "this is a handler of FlexLog functions: register it with `flexlog-functions deploy URL`";
    if (method !== "POST") return refusal(405, `expected POST; ${advice}`);
    if (contentType?.split(";", 1)[0]?.trim().toLowerCase() !== CONTENT_TYPE) {
      return refusal(415, `expected the content type ${CONTENT_TYPE}; ${advice}`);
    }
    if (this.#allowsUnsigned) return skipMacs;
    if (this.#keys.length === 0) this.#keys = this.#load(boundKey);
    if (this.#keys.length === 0) return refusal(401, NO_KEY);
    const verified = await verifyHeader(signature, this.#keys);
    return typeof verified === "string" ? refusal(401, verified) : verified;
  }

  open(verify: LineVerifier, output: Output): Exchange {
    return new Exchange(this.#catalog, verify, output);
  }
}

/** Collects a whole response, for transports that cannot stream. */
export function collectInto(onEnd: (body: string) => void): Output {
  let body = "";
  return { write: (text) => void (body += text), end: (text) => onEnd(body + text) };
}
