// The worker's side of the protocol for one call, in request and response mode: every request is a whole replay.

import { type Endpoint, collectInto } from "../endpoint.js";
import type { RetryPolicy } from "../context.js";
import type { Address } from "../definitions.js";
import { type Answer, type AttemptOrder, type Fail, type Start, splitMemo } from "../protocol.js";
import { skipMacs } from "../signature.js";
import { logWarning } from "../warnings.js";
import { Captures } from "./captures.js";
import { type FireTimers, collectTimers } from "./native-timers.js";

/** A call is stuck: its function has a bug, or is not deterministic. */
export class StuckError extends Error {
  override name = "StuckError";
}

export type Result = { done: unknown } | { fail: Fail };

/** Its times are seconds. */
export type Retry = { [Name in keyof RetryPolicy]?: number };

export type Signal = { name: string; value: unknown } & Address;

export type OperationRequest = { op: number; shield?: boolean } & (
  | { type: "read" | "delete"; table: string; key: string }
  | { type: "write"; table: string; key: string; value: unknown }
  | { type: "scan"; table: string; prefix?: string; after?: string; limit?: number }
  | { type: "call" | "send"; function: string; key?: string; input: unknown; after?: number }
  | { type: "effect"; name: string; retry?: Retry; memo: string }
  | { type: "sleep"; seconds?: number; until?: number }
  | { type: "append"; color: string; records: { text?: string; base64?: string; tags: string[] }[] }
  | { type: "signal" | "receive"; name: string }
  | ({ type: "notify" | "post" } & Signal)
  | { type: "cancel"; id: string }
  | { type: "promise" | "sync" }
);

export type Attempted = { type: "attempted"; done?: unknown; fail?: string; final?: boolean; after?: number };

export type Reply =
  | OperationRequest
  | Attempted
  | { type: "drop"; op: number }
  | { type: "observed" }
  | { type: "unaware" }
  | { type: "idle"; returned?: boolean }
  | ({ type: "end" } & Result)
  | { type: "stuck"; message: string };

const WARNING = '{"warning":';

/** What a replay must repeat of a line. */
function meaning(line = ""): string {
  return line.startsWith('{"effect":') ? line.replace(/(?:,"arguments":\d+)?,"memo":".*/s, "") : line;
}

function decodeReply(line: string): Reply {
  const [[type, fields]] = Object.entries(JSON.parse(line) as object) as [[string, object]];
  return { ...fields, type } as Reply;
}

export class Journal {
  readonly #endpoint: Endpoint;
  readonly #start: Start;
  /** The messages to the handler, as JSON. */
  readonly #messages: string[];
  /** All that the handler has replied to them. */
  #replies: string[] = [];
  readonly #memos = new Map<number, string>();
  readonly #isStrict: boolean;
  #captures = new Captures();
  /** Those of the last step's run. */
  #fireTimers: FireTimers | undefined;

  constructor(endpoint: Endpoint, start: Start, isStrict: boolean) {
    this.#isStrict = isStrict;
    this.#endpoint = endpoint;
    this.#start = start;
    this.#messages = [JSON.stringify({ start })];
  }

  stuck(why: string): StuckError {
    return new StuckError(`call ${this.#start.id} of '${this.#start.function}' is stuck: ${why}`);
  }

  warn(message: string, isPerCall = false): void {
    logWarning(this.#start, message, isPerCall);
    if (this.#isStrict) throw this.stuck(message);
  }

  /** Replays the function, delivers `answer` if there is one, and returns the replies that are new. */
  async step(answer?: Answer): Promise<Reply[]> {
    if (answer !== undefined) {
      const bug = await this.#fireTimers?.(answer.now);
      if (bug !== undefined) throw this.stuck(bug);
      this.#messages.push(JSON.stringify({ answer: { ...answer, memo: this.#memos.get(answer.op) } }));
    }
    const request = this.#request(this.#messages);
    this.#fireTimers = await collectTimers(request.exchange, request.lines);
    const lines = await request.lines;
    const added = this.#compare(lines, this.#replies, request.captures);
    this.#captures = request.captures;
    this.#replies = lines.filter((line) => !line.startsWith(WARNING));
    return added;
  }

  /** Replays the function, and runs an attempt. Its outcome is undefined if it was aborted. */
  attempt(attempt: AttemptOrder, onBegin: () => void): { outcome: Promise<Attempted | undefined>; abort: () => void } {
    const known = this.#replies;
    const order = JSON.stringify({ attempt: { ...attempt, memo: this.#memos.get(attempt.op) } });
    const { lines, abort, captures } = this.#request([...this.#messages, order], onBegin);
    const find = (all: string[]) => this.#compare(all, known, captures).find((reply) => reply.type === "attempted");
    return { outcome: lines.then((all) => (all.length === 0 ? undefined : find(all))), abort };
  }

  #request(messages: string[], onBegin?: () => void) {
    const captures = new Captures();
    let finish!: (body: string) => void;
    const body = new Promise<string>((resolve) => (finish = resolve));
    const exchange = this.#endpoint.open(skipMacs, collectInto(finish));
    exchange.onEffect = (effect) => captures.add(effect);
    exchange.onAttempt = onBegin;
    // A timer that fires in real time says nothing about virtual time.
    exchange.onLateBug = () => {};
    for (const message of messages) void exchange.receive(new TextEncoder().encode(`[${message}]\n`));
    exchange.endInput();
    const abort = () => {
      exchange.close();
      finish("");
    };
    return { lines: body.then((text) => text.split("\n").slice(0, -1)), abort, captures, exchange };
  }

  /** Returns the replies that follow the `known` ones. */
  #compare(all: string[], known: string[], captures: Captures): Reply[] {
    const lines = all.filter((line) => !line.startsWith(WARNING));
    const replies = lines.map(decodeReply);
    const last = replies.at(-1);
    if (last?.type === "stuck") throw this.stuck(last.message);
    const index = known.findIndex((line, at) => line !== lines[at] && meaning(line) !== meaning(lines[at]));
    const [before, now] = [known[index]?.slice(0, 500), lines[index]?.slice(0, 500)];
    const how = index < 0 ? captures.findSwap(this.#captures) : `it first sent ${before}, and in a replay ${now}`;
    const advice = "Move clocks, randomness and shared variables into ctx.run()";
    if (how !== undefined) throw this.stuck(`the function is not deterministic: ${how}. ${advice}`);
    for (const reply of replies) {
      if (reply.type !== "effect") continue;
      const first = this.#memos.get(reply.op) ?? reply.memo;
      this.#memos.set(reply.op, first);
      if (splitMemo(first)[0] === splitMemo(reply.memo)[0]) continue;
      this.warn(`its effect '${reply.name}' has other code or arguments in a replay: make that choice in an effect`);
    }
    const warning = all.find((line) => line.startsWith(WARNING));
    if (warning !== undefined && this.#isStrict) throw this.stuck(JSON.parse(warning).warning.message);
    return replies.slice(known.length);
  }
}
