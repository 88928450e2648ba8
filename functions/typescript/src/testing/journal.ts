// The worker's side of the protocol for one call, in request and response mode: every request is a whole replay.

import { type Endpoint, collectInto } from "../endpoint.js";
import type { Exchange } from "../exchange.js";
import { attachNote, revealNotes } from "../notes.js";
import type { Answer, AttemptOrder, Fail, Start } from "../protocol.js";
import { skipMacs } from "../signature.js";
import { Captures } from "./captures.js";
import { NativeTimers } from "./native-timers.js";

/** A call is stuck: its function has a bug, or is not deterministic. */
export class StuckError extends Error {
  override name = "StuckError";
}

export type Result = { done: unknown } | { fail: Fail };

export interface Retry {
  attempts?: number;
  first?: number;
  factor?: number;
  longest?: number;
  timeout?: number;
}

export type Signal = { name: string; value: unknown } & ({ id: string } | { function: string; key: string | null });

export type OperationRequest = { op: number; shield?: boolean } & (
  | { type: "read" | "delete"; table: string; key: string }
  | { type: "write"; table: string; key: string; value: unknown }
  | { type: "scan"; table: string; prefix?: string; after?: string; limit?: number }
  | { type: "call" | "send"; function: string; key?: string; input: unknown; after?: number }
  | { type: "effect"; name: string; retry?: Retry }
  | { type: "sleep"; seconds?: number; until?: number }
  | { type: "append"; color: string; records: { text?: string; base64?: string; tags: string[] }[] }
  | { type: "signal"; name: string }
  | ({ type: "notify" } & Signal)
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

function decodeReply(line: string): Reply {
  const [[type, fields]] = Object.entries(JSON.parse(revealNotes(line)) as object) as [[string, object]];
  attachNote(fields);
  return { ...fields, type } as Reply;
}

export class Journal {
  readonly #endpoint: Endpoint;
  readonly #start: Start;
  /** The messages to the handler, as JSON. */
  readonly #messages: string[];
  /** All that the handler has replied to them. */
  #replies: string[] = [];
  #captures = new Captures();
  /** The run of the last step, and its timers. */
  #exchange: Exchange | undefined;
  #timers = new NativeTimers();

  constructor(endpoint: Endpoint, start: Start) {
    this.#endpoint = endpoint;
    this.#start = start;
    this.#messages = [JSON.stringify({ start })];
  }

  stuck(why: string): StuckError {
    return new StuckError(`call ${this.#start.id} of '${this.#start.function}' is stuck: ${why}`);
  }

  /** Replays the function, delivers `answer` if there is one, and returns the replies that are new. */
  async step(answer?: Answer): Promise<Reply[]> {
    if (answer !== undefined) {
      await this.#fireTimers(answer.now);
      this.#messages.push(JSON.stringify({ answer }));
    }
    const request = this.#request(this.#messages);
    this.#exchange = request.exchange;
    this.#timers = new NativeTimers();
    const lines = await this.#timers.collect(request.lines, () => request.exchange.turnTime);
    const added = this.#compare(lines);
    this.#refuseSwap(request.captures);
    this.#captures = request.captures;
    this.#replies = lines;
    return added;
  }

  /** Throws if a timer of the runtime would have resumed the function before `now`. */
  async #fireTimers(now: number): Promise<void> {
    let bug: string | undefined;
    if (this.#exchange !== undefined) this.#exchange.onLateBug = (_, { message }) => (bug = message);
    await this.#timers.fire(now);
    if (bug !== undefined) throw this.stuck(bug);
  }

  /** Replays the function, and runs an attempt. Its outcome is undefined if it was aborted. */
  attempt(attempt: AttemptOrder): { outcome: Promise<Attempted | undefined>; abort: () => void } {
    const known = this.#replies;
    const { lines, abort, captures } = this.#request([...this.#messages, JSON.stringify({ attempt })]);
    const outcome = lines.then((all) => {
      if (all.length === 0) return undefined;
      const added = this.#compare(all, known);
      this.#refuseSwap(captures);
      return added.find((reply) => reply.type === "attempted");
    });
    return { outcome, abort };
  }

  #request(messages: string[]): {
    lines: Promise<string[]>;
    abort: () => void;
    captures: Captures;
    exchange: Exchange;
  } {
    const captures = new Captures();
    let finish!: (body: string) => void;
    const body = new Promise<string>((resolve) => (finish = resolve));
    const exchange = this.#endpoint.open(skipMacs, collectInto(finish));
    exchange.onEffect = (effect) => captures.add(effect);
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

  #refuseSwap(captures: Captures): void {
    const swap = captures.findSwap(this.#captures);
    if (swap === undefined) return;
    throw this.stuck(`the function is not deterministic: ${swap}. Sort them, or move their source into ctx.run()`);
  }

  #compare(lines: string[], known = this.#replies): Reply[] {
    const index = known.findIndex((line, at) => line !== lines[at]);
    if (index >= 0) {
      throw this.stuck(
        `the function is not deterministic. It first sent ${known[index]?.slice(0, 500)}, and in a replay ` +
          `${lines[index]?.slice(0, 500)}. Move clocks, randomness and shared variables into ctx.run()` +
          (known[index]?.includes('"arguments":')
            ? ". 'arguments' stands for an effect's code, its option 'arguments' and the parsed input"
            : ""),
      );
    }
    const added = lines.slice(known.length).map(decodeReply);
    for (const reply of added) if (reply.type === "stuck") throw this.stuck(reply.message);
    return added;
  }
}
