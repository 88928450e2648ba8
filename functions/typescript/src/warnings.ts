// The handler's log.
/* oxlint-disable no-console -- the only log that all runtimes have */

import { stackOf } from "./errors.js";
import type { Start } from "./protocol.js";

const MAX_LOGGED = 1000;
/** The functions and texts that this process has warned of. */
const logged = new Set<string>();

/** Control characters, and those that change the direction of text. */
const CONTROLS = /[\p{Cc}\p{Zl}\p{Zp}\p{Bidi_Control}]/gu;

/** Callers choose parts of errors, and must not forge a line of the log or control a terminal. */
function escape(text: string): string {
  const code = (control: string) => `\\u${control.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(CONTROLS, (control) => (control === "\n" ? "\\n" : code(control)));
}

/** Logs a warning about a function's code once, and one about an error for each call. */
export function logWarning(call: Pick<Start, "id" | "function">, message: string, isPerCall = false): void {
  const key = `${call.function} ${message}`;
  if (!isPerCall && (logged.has(key) || logged.size >= MAX_LOGGED)) return;
  if (!isPerCall) logged.add(key);
  console.warn(escape(`warning: call ${call.id} of '${call.function}': ${message}`));
}

/** Only the stack: the other members of an HTTP client's error hold its request's secrets. */
export function logError(call: Start | undefined, what: string, error: unknown): void {
  const text = `${call ? `call ${call.id} of '${call.function}'` : "a request"}: ${what}: ${stackOf(error)}`;
  // Only frames and causes begin a line.
  const lines = text.split(/\n(?= +at |Caused by: )/);
  console.error(lines.map(escape).join("\n"));
}
