// The handler's log.
/* oxlint-disable no-console -- the only log that all runtimes have */

import { stackOf } from "./errors.js";
import type { Start } from "./protocol.js";

const MAX_LOGGED = 1000;
/** The functions and texts that this process has warned of. */
const logged = new Set<string>();

/** Logs a warning about a function's code once, and one about an error for each call. */
export function logWarning(call: Pick<Start, "id" | "function">, message: string, isPerCall = false): void {
  const key = `${call.function} ${message}`;
  if (!isPerCall && (logged.has(key) || logged.size >= MAX_LOGGED)) return;
  if (!isPerCall) logged.add(key);
  console.warn(`warning: call ${call.id} of '${call.function}': ${message}`);
}

/** Only the stack: the other members of an HTTP client's error hold its request's secrets. */
export function logError(call: Start | undefined, what: string, error: unknown): void {
  console.error(`${call ? `call ${call.id} of '${call.function}'` : "a request"}: ${what}: ${stackOf(error)}`);
}
