export { Client, WorkerError } from "./client.js";
export type { ClientOptions, RequestOptions, SettleOptions, StartOptions } from "./client.js";
export type {
  CallOptions,
  Context,
  DurablePromise,
  KeyedContext,
  NewRecord,
  Page,
  RetryPolicy,
  RunOptions,
  ScanOptions,
  Winner,
} from "./context.js";
export { fn, keyed, table } from "./definitions.js";
export type {
  CallId,
  ColorRecord,
  Definition,
  Fn,
  FunctionOptions,
  Keyed,
  Limit,
  Recipient,
  RecordHeader,
  Table,
  Target,
} from "./definitions.js";
export type { Duration } from "./duration.js";
export type { Attempt } from "./effect.js";
export type { HandlerOptions } from "./endpoint.js";
export { Failure, RetryAfter } from "./errors.js";
export type { FailureKind } from "./errors.js";
export { fetchHandler } from "./fetch.js";
export type { Recorded, Returned } from "./json.js";
export type { Operation } from "./operation.js";
