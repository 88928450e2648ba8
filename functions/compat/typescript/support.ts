// What the programs share: their declaration, the pause, and requests to the mock service.

import { type Attempt, type Context, type Definition, type FunctionOptions, fn } from "flexlog-functions";

export const SERVICE = String(process.env.SERVICE);
/** Whether this process has replaced another. Some programs then have code that was edited in place. */
export const IS_RESTARTED = process.env.RESTARTED === "1";

/** `Program` in ../outcomes.py describes the members. */
interface Declaration {
  input?: unknown;
  result?: unknown;
  failure?: string;
  effects: Record<string, number>;
  answer?: unknown;
  cancel?: boolean;
}

const programs: object[] = [];
export const functions: Definition[] = [fn("programs", () => programs)];

/** Declares a function with its right outcome. */
export function program<I>(
  name: string,
  declaration: Declaration,
  run: (ctx: Context, input: I) => Promise<unknown>,
  options?: FunctionOptions<I>,
): void {
  programs.push({ name, ...declaration });
  functions.push(fn(name, run, options));
}

/** Serves a function that programs call. */
export function callee<F extends Definition>(definition: F): F {
  functions.push(definition);
  return definition;
}

export function headers(attempt: Attempt): Record<string, string> {
  return { "idempotency-key": attempt.idempotencyKey };
}

/** Yields `ok PATH`. */
export async function perform(attempt: Attempt, path: string, body: unknown = null): Promise<string> {
  const request = { method: "POST", headers: headers(attempt), body: JSON.stringify(body) };
  const response = await fetch(`${SERVICE}/${path}`, request);
  if (!response.ok) throw new Error(`the service answered ${response.status}`);
  return ((await response.json()) as { receipt: string }).receipt;
}

/** Waits for the program's `answer`. The handler may be replaced meanwhile. */
export async function pause<T>(ctx: Context): Promise<T> {
  const promise = ctx.promise<T>();
  await ctx.run("pause", (attempt) => perform(attempt, "pause", promise.id));
  return await promise;
}

/** Yields the items in turn. Earlier calls have advanced it, so it stands elsewhere after a restart. */
export function rotation<T>(...items: T[]): () => T {
  let count = IS_RESTARTED ? 0 : 1;
  return () => items[count++ % items.length] as T;
}

/** Formats its arguments, as any logger does. */
export function log(...values: unknown[]): void {
  process.stdout.write(`${JSON.stringify(values)}\n`);
}
