export type { Data } from "./bytes.js";
export { Client } from "./client.js";
export type { AtomicOptions, ClientOptions, ColorsOptions, Status } from "./client.js";
export type { Color, CreateOptions, Labels, RetentionOptions, Stats } from "./colors.js";
export { TombstoneHorizon } from "./compaction.js";
export type { Compaction, NewCompaction } from "./compaction.js";
export type { Logger } from "./connection.js";
export {
  ConditionFailed,
  Denied,
  FlexLogError,
  Full,
  InvalidRequest,
  NoSuchColor,
  NoSuchRecord,
  OutcomeUnknown,
  OverLimit,
  Trimmed,
  Unauthenticated,
  Unavailable,
} from "./errors.js";
export type { Problem } from "./errors.js";
export type { FollowOptions } from "./follow.js";
export type { Header, NewHeaders } from "./headers.js";
export type { RequestOptions } from "./input.js";
export { Log } from "./log.js";
export type { AppendOptions, LastNumbers, TagOptions } from "./log.js";
export type { RecordsOptions } from "./pages.js";
export { LogRecord } from "./records.js";
export type { Batch, NewRecord } from "./records.js";
export { SeqNum } from "./seq-num.js";
export type { Fetch } from "./shared/http.js";
export type { TokenSource } from "./token.js";
