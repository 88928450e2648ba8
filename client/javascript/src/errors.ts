// An error class for each way in which a caller reacts to a problem of the API.

import type { Labels } from "./colors.js";
import { SeqNum, decodeSeqNum } from "./seq-num.js";

/** The API's `application/problem+json`. The client describes its own failures in the same form. */
export interface Problem {
  code: string;
  detail: string;
  next_step: string;
  retryable?: boolean;
  outcome_unknown?: boolean;
  /** The seconds of a `Retry-After` header. */
  retry_after?: number;
  [field: string]: unknown;
}

/** A request has failed. The message says what is wrong and what to do. */
export class FlexLogError extends Error {
  override name = "FlexLogError";
  readonly problem: Problem;
  readonly code: string;
  /** The same call may succeed later, and repeating it duplicates nothing. */
  readonly retryable: boolean;

  constructor(problem: Problem, cause?: unknown) {
    const { detail, next_step: step } = problem;
    const sentence = detail.trimEnd().replace(/(?<![.?])$/, ".");
    const advice = `${step.charAt(0).toUpperCase()}${step.slice(1)}`;
    // Some details of a node end with their next step already.
    const message = sentence.endsWith(advice) ? sentence : `${sentence} ${advice}`;
    super(message, cause === undefined ? undefined : { cause });
    this.problem = problem;
    this.code = problem.code;
    this.retryable = problem.retryable ?? false;
  }
}

/** The request cannot succeed as it is: a record is too large, or a name is not allowed. */
export class InvalidRequest extends FlexLogError {
  override name = "InvalidRequest";
}

/** No color has this name. An append creates one. */
export class NoSuchColor extends FlexLogError {
  override name = "NoSuchColor";
}

/** The number names no record: never (`code` is `hole`), or not yet (`not_yet`). */
export class NoSuchRecord extends FlexLogError {
  override name = "NoSuchRecord";
}

/** Records that were asked for are gone. */
export class Trimmed extends FlexLogError {
  override name = "Trimmed";

  /** Everything up to and including this number is gone. */
  get point(): SeqNum {
    return SeqNum.parse(this.problem.trimmed as string);
  }
}

/** A condition was false, and nothing was changed. */
export class ConditionFailed extends FlexLogError {
  override name = "ConditionFailed";

  /** The tag's last number, if it has one; for `ifTail`, the color's next number. */
  get met(): SeqNum | undefined {
    return decodeSeqNum(this.problem.met as string | undefined);
  }

  /** After `replaceLabels`, the color's current labels. */
  get labels(): Labels {
    return (this.problem.labels as Labels | undefined) ?? {};
  }
}

/** The cluster needs a token, or does not know this one. */
export class Unauthenticated extends FlexLogError {
  override name = "Unauthenticated";
}

/** The caller has no right to this. */
export class Denied extends FlexLogError {
  override name = "Denied";
}

/** The caller has exceeded its rate for as long as the client retried, or has too many calls waiting. */
export class OverLimit extends FlexLogError {
  override name = "OverLimit";
}

/** The color's shard has no free space. */
export class Full extends FlexLogError {
  override name = "Full";
}

/** The cluster did not serve the request, and nothing was changed. */
export class Unavailable extends FlexLogError {
  override name = "Unavailable";
}

/** The request may have taken effect, or may still. */
export class OutcomeUnknown extends FlexLogError {
  override name = "OutcomeUnknown";

  /** With this key the append can be repeated, and is in the log once. */
  get idempotencyKey(): string | undefined {
    return this.problem.idempotency_key as string | undefined;
  }
}

const BY_CODE = new Map<string, typeof FlexLogError>([
  ["bad_request", InvalidRequest],
  ["beyond_tail", InvalidRequest],
  ["body_timeout", Unavailable],
  ["color_exists", InvalidRequest],
  ["condition_failed", ConditionFailed],
  ["denied", Denied],
  ["full", Full],
  ["hole", NoSuchRecord],
  ["key_reused", InvalidRequest],
  ["no_such_color", NoSuchColor],
  ["not_yet", NoSuchRecord],
  ["over_limit", OverLimit],
  ["timeout", Unavailable],
  ["too_large", InvalidRequest],
  ["trimmed", Trimmed],
  ["unauthenticated", Unauthenticated],
  ["unavailable", Unavailable],
  ["unsupported", InvalidRequest],
]);

export function errorOf(problem: Problem, cause?: unknown): FlexLogError {
  const Class = problem.outcome_unknown ? OutcomeUnknown : (BY_CODE.get(problem.code) ?? FlexLogError);
  return new Class(problem, cause);
}

/** A problem that the client finds itself. */
export function failure(code: string, detail: string, step: string, more?: Partial<Problem>): FlexLogError {
  return errorOf({ code, detail, next_step: step, ...more });
}
