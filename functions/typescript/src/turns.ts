// Turns on each runtime's event loop, and the rejections that nothing handles within them.
//
// Ordinary code causes such rejections: a function starts two async helpers, and the second fails while the first is
// awaited. By default that ends the process, and it would do so again in every replay.

import { asFailure } from "./errors.js";
import { logError } from "./warnings.js";

type Task = () => void;
/** Returns what to call if the rejection is handled after all. */
type OnRejection = (error: unknown) => Task;
type RejectionEvent = Event & { reason: unknown; promise: object };
type Emit = (event: string, ...values: unknown[]) => boolean;

/** The globals that only some runtimes have. */
const optional = globalThis as {
  setImmediate?: (task: Task) => unknown;
  process?: { emit: Emit; versions?: { node?: string } };
  addEventListener?: (type: string, listener: (event: RejectionEvent) => void) => void;
};

// Captured now, so that a test's fake timers do not stop the turns.
const schedule: (task: Task) => unknown = optional.setImmediate ?? setTimeout;

const isDeno = "Deno" in globalThis;
// Other runtimes imitate `process`, but not the event loop.
const isNode = !isDeno && !("Bun" in globalThis || "WebSocketPair" in globalThis) && !!optional.process?.versions?.node;

/** In Node.js, the listener of the turn that is running. */
let currentTurn: OnRejection | undefined;
/** Elsewhere, turns of several calls may overlap. */
let openTurns = 0;
/** Where turns overlap, a rejection is traced to its call by its error. */
const origins = new WeakMap<object, { onUnhandledRejection: OnRejection }>();
let isContaining = false;

/** Notes the call to which an error is thrown, and returns the error. */
export function thrownTo<E extends Error>(call: { onUnhandledRejection: OnRejection }, error: E): E {
  if (!isNode) origins.set(error, call);
  return error;
}

/** Calls `task` after all pending promise callbacks have run. */
export function defer(task: Task): void {
  schedule(task);
}

/** Calls `begin`, `resume` and `end`, each once all promise callbacks that follow from the one before have run. */
export function runTurn(begin: Task, end: Task, onUnhandledRejection: OnRejection, resume?: Task): void {
  if (!isNode) {
    openTurns++;
    begin();
    schedule(() => {
      openTurns--;
      if (resume === undefined) end();
      else runTurn(resume, end, onUnhandledRejection);
    });
    return;
  }
  // Node runs all promise callbacks between two adjacent immediates, and nothing else. So no timer, socket or other
  // call can act within a turn, and a function that waits for one is always detected.
  schedule(() => {
    currentTurn = onUnhandledRejection;
    begin();
  });
  if (resume !== undefined) schedule(resume);
  schedule(() => {
    currentTurn = undefined;
    end();
  });
}

// A listener would not do, because other listeners end the process: those of AWS Lambda and of many applications.
function containInNode(process: { emit: Emit }): void {
  const { emit } = process;
  const contained = new WeakMap<object, Task>();
  process.emit = (event, ...values) => {
    if (event === "rejectionHandled" && contained.has(values[0] as object)) {
      contained.get(values[0] as object)?.();
      return true;
    }
    if (event !== "unhandledRejection" || currentTurn === undefined) return emit.call(process, event, ...values);
    contained.set(values[1] as object, currentTurn(values[0]));
    return true;
  };
}

// The call of any other error is unknown. It takes its course if the function awaits it, and is printed in case not.
function containElsewhere(): void {
  const contained = new WeakMap<object, Task | undefined>();
  optional.addEventListener?.("rejectionhandled", ({ promise }) => contained.get(promise)?.());
  optional.addEventListener?.("unhandledrejection", (event) => {
    contained.set(event.promise, origins.get(event.reason as object)?.onUnhandledRejection(event.reason));
    if (!isDeno || openTurns === 0) return;
    event.preventDefault();
    if (asFailure(event.reason) === undefined) logError(undefined, "an async helper has failed", event.reason);
  });
}

/** Keeps rejections within turns from ending the process. All others are left alone. workerd only logs them anyway. */
export function containRejections(): void {
  if (isContaining) return;
  isContaining = true;
  if (isNode && optional.process) containInNode(optional.process);
  else containElsewhere();
}
