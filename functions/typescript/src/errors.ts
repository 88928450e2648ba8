import { type Duration, toSeconds } from "./duration.js";
import { messageOf } from "./shared/causes.js";
import { checkOptions } from "./shared/options.js";

/** Why a call or an operation has failed. `deadlock` means that a call would wait for a key that it holds itself. */
export type FailureKind = "failed" | "cancelled" | "deadlock";

/**
 * A final error. A function throws it to fail on purpose, an effect throws it to forbid another attempt, and failed
 * operations reject with it. Only its message and kind reach the caller.
 */
export class Failure extends Error {
  override name = "Failure";
  readonly kind: FailureKind;

  constructor(message: string, options?: { kind?: FailureKind; cause?: unknown }) {
    checkOptions(options, ["kind", "cause"], "a Failure");
    super(message, options);
    this.kind = options?.kind ?? "failed";
  }
}

/** Thrown by an effect to set the pause before its next attempt, as a `Retry-After` header does. */
export class RetryAfter extends Error {
  override name = "RetryAfter";
  readonly seconds: number;

  constructor(message: string, pause: Duration, options?: { cause?: unknown }) {
    checkOptions(options, ["cause"], "a RetryAfter");
    super(message, options);
    this.seconds = toSeconds(pause, "the pause of RetryAfter");
  }
}

/** The failure that an exception stands for, if any. `Promise.any` wraps failures in an `AggregateError`. */
export function asFailure(error: unknown): Failure | undefined {
  if (error instanceof Failure) return error;
  if (!(error instanceof AggregateError)) return undefined;
  const failures = error.errors.map(asFailure);
  if (failures.length === 0 || !failures.every((failure) => failure !== undefined)) return undefined;
  const messages = new Set(failures.map(({ message }) => message));
  return failures.find(({ kind }) => kind === "cancelled") ?? new Failure([...messages].join("; "), { cause: error });
}

/** The folder of this package's modules as stacks spell it, unless they are bundled with the user's code. */
const OWN_FOLDER = /([^\s(]*[/\\](?:src|dist)[/\\])errors\.[jt]s:/.exec(String(new Error().stack))?.[1];

/** The innermost place in the user's code that an exception has passed. */
function placeOf(error: Error): string {
  for (const [, name, place = ""] of String(error.stack).matchAll(/^ +at (?:async )?(?:(.*?) \()?(.*:\d+):\d+\)?$/gm)) {
    if (/^(?:node|ext):|[/\\]node_modules[/\\]/.test(place) || (OWN_FOLDER && place.includes(OWN_FOLDER))) continue;
    return ` (in ${name === undefined ? "" : `${name}, `}${place.replace("file://", "")})`;
  }
  return "";
}

/** The stack of an exception, and those of its causes. */
export function stackOf(error: unknown, depth = 0): string {
  const { stack = messageOf(error), cause } = Object(error) as Partial<Error>;
  return cause && depth < 4 ? `${stack}\nCaused by: ${stackOf(cause, depth + 1)}` : String(stack);
}

/** Describes an exception in one line. */
export function describeError(error: unknown): string {
  const message = messageOf(error).replace(/\s+/g, " ");
  return error instanceof Error ? `${error.name}: ${message}${placeOf(error)}` : message;
}

/** For the operator who finds a call stuck. */
export function describeBug(error: unknown): string {
  return `the function threw ${describeError(error)}. To fail on purpose, throw a Failure`;
}
