// A model of a worker: calls, keys, operations and cancellation.

import { createHash } from "node:crypto";

import { WorkerError } from "../client.js";
import type { Definition, Delivery } from "../definitions.js";
import { Endpoint } from "../endpoint.js";
import { WAITS } from "../execution.js";
import { REVISION } from "../protocol.js";
import { fnv1a, hex32 } from "../random.js";
import { Journal, type OperationRequest, type Reply, type Result, type Signal, StuckError } from "./journal.js";
import { failure, findRefusal, limitResult } from "./limits.js";
import { CANCELLED, Retries } from "./retries.js";
import type { Scheduler } from "./scheduler.js";
import { Store } from "./store.js";

const MAX_MESSAGES = 10_000;
const MAX_MESSAGE_BYTES = 16 << 20;
const OPEN_RECEIVE = "an earlier ctx.receive() is still open, and takes the next message: race it with ctx.race()";
const DONE: Result = { done: null };
const DEADLOCK: Result = { fail: { kind: "deadlock", message: "the call would wait for a key that its caller holds" } };

export interface NewCall {
  function: string;
  key?: string | null | undefined;
  input: unknown;
  /** In seconds. */
  after?: number | undefined;
  traceparent?: string | undefined;
}

/** A message that was sent to a call. */
interface Letter {
  name: string;
  json: string;
  isForKey: boolean;
  isDropped?: boolean;
}

/** An operation whose answer has not been delivered. */
interface Open {
  request: OperationRequest;
  isAnswered: boolean;
  callee?: Call;
  retries?: Retries;
  /** Why the operation was refused, if it was. */
  refusal?: string | undefined;
  isUnaware: boolean;
  /** Called when the operation is dropped or answered. */
  stop?: () => void;
  /** Called when the call is cancelled. Without it, the operation fails at once. */
  cancel?: () => void;
}

export class Call {
  readonly id: string;
  readonly request: NewCall;
  readonly open = new Map<number, Open>();
  readonly effectsByHash = new Map<number, number>();
  /** The values as JSON, in the order of their arrival. */
  readonly signals = new Map<string, string>();
  /** Unread, and oldest first. */
  readonly messages: Letter[] = [];
  readonly taken = new Map<number, Letter>();
  /** The calls that share this one's key, in order. The first one holds it. */
  queue: Call[] | undefined;
  /** Set once the call has begun. */
  journal: Journal | undefined;
  isCancelling = false;
  result: Result | undefined;
  onEnd: ((result: Result) => void) | undefined;

  constructor(id: string, request: NewCall) {
    this.id = id;
    this.request = request;
  }

  /** The waits without an answer, oldest first. */
  waitsOf(type: "promise" | "signal" | "receive", name?: string): Open[] {
    const unanswered = [...this.open.values()].filter(({ isAnswered }) => !isAnswered);
    return unanswered.filter(({ request }) => request.type === type && (!("name" in request) || request.name === name));
  }

  /** Whether this call cannot end before `other` has. */
  waitsFor(other: Call): boolean {
    const holder = this.queue?.[0];
    const callees = [...this.open.values()].map(({ callee }) => callee);
    const unfinished = [holder, ...callees].filter((next) => next !== this && next?.result === undefined);
    return unfinished.some((next) => next === other || next?.waitsFor(other));
  }
}

export class Runtime {
  readonly store = new Store();
  readonly calls = new Map<string, Call>();
  readonly #endpoint: Endpoint;
  readonly #isKeyed: Map<string, boolean>;
  readonly #scheduler: Scheduler;
  readonly #queues = new Map<string, Call[]>();
  /** The messages that had an idempotency key. */
  readonly #sent = new Map<string, { call: Call; letter: Letter }>();
  /** The messages that wait for the next call of a function and key. */
  readonly #held = new Map<string, Letter[]>();
  readonly #isStrict: boolean;

  constructor(functions: readonly Definition[], scheduler: Scheduler, isStrict: boolean) {
    this.#isStrict = isStrict;
    this.#endpoint = new Endpoint({ functions, allowUnsigned: true });
    this.#isKeyed = new Map(functions.map(({ name, implementation }) => [name, implementation.isKeyed]));
    this.#scheduler = scheduler;
  }

  /** Says why a call's key does not fit its function. Throws if the test lacks the function. */
  findKeyMismatch({ function: name, key }: NewCall): string | undefined {
    const isKeyed = this.#isKeyed.get(name);
    if (isKeyed === undefined) {
      throw new StuckError(`the TestWorker has no function '${name}': add it, or a stub, to the option 'functions'`);
    }
    if (isKeyed === (key != null)) return undefined;
    const why = isKeyed ? "it runs for a key, and none was given" : "it has no keys, and one was given";
    return `cannot call '${name}': ${why}`;
  }

  start(request: NewCall, caller?: Call): Call {
    const call = new Call(createHash("sha256").update(`${this.calls.size}`).digest("hex").slice(0, 32), request);
    this.calls.set(call.id, call);
    const { clock } = this.#scheduler;
    const enqueue = () => this.#scheduler.add(() => this.#enqueue(call, caller));
    if (request.after) clock.at(clock.now + request.after * 1000, enqueue);
    else enqueue();
    return call;
  }

  #enqueue(call: Call, caller: Call | undefined): void {
    if (call.result !== undefined) return;
    const { function: name, key } = call.request;
    if (key != null) {
      const group = JSON.stringify([name.replace(/\.[^.]*$/, ""), key]);
      call.queue = this.#queues.get(group) ?? [];
      this.#queues.set(group, call.queue);
      call.queue.push(call);
      const isAwaited = caller !== undefined && [...caller.open.values()].some(({ callee }) => callee === call);
      const holder = call.queue[0] as Call;
      if (holder !== call && isAwaited && (holder === caller || holder.waitsFor(caller))) this.#end(call, DEADLOCK);
      if (holder !== call) return;
    }
    this.#scheduler.add(() => this.#begin(call));
  }

  async #begin(call: Call): Promise<void> {
    if (call.result !== undefined) return;
    const { function: name, key = null, input, traceparent } = call.request;
    const start = { function: name, version: 1, id: call.id, key, input, now: this.#scheduler.clock.now, traceparent };
    call.journal = new Journal(this.#endpoint, { ...start, revision: REVISION, salt: 0 }, this.#isStrict);
    call.messages.unshift(...this.#heldFor(call).splice(0));
    await this.#apply(call, call.journal, await call.journal.step());
  }

  #heldFor({ request }: Call): Letter[] {
    const name = JSON.stringify([request.function, request.key]);
    const held = this.#held.get(name) ?? [];
    this.#held.set(name, held);
    return held;
  }

  /** Gives an open operation its answer. */
  answer(call: Call, op: number, result: Result): void {
    const open = call.open.get(op);
    const { journal } = call;
    if (open === undefined || open.isAnswered || journal === undefined) return;
    open.isAnswered = true;
    open.stop?.();
    this.#scheduler.add(() => this.#resume(call, journal, open, result));
  }

  async #resume(call: Call, journal: Journal, { request, isUnaware }: Open, result: Result): Promise<void> {
    if (!call.open.delete(request.op)) return;
    const cancellation = "fail" in result && (call.isCancelling || isUnaware) && isCancellable(request);
    const answer = { op: request.op, now: this.#scheduler.clock.now, cancellation, ...result };
    await this.#apply(call, journal, await journal.step(answer));
  }

  /** A message is taken only as its answer is delivered, so that a wait that is dropped before takes none. */
  async #takeMessage(call: Call): Promise<void> {
    for (const [index, letter] of call.messages.entries()) {
      const [open] = call.waitsOf("receive", letter.name);
      if (open === undefined || call.journal === undefined) continue;
      call.messages.splice(index, 1);
      call.taken.set(open.request.op, letter);
      return this.#resume(call, call.journal, open, { done: JSON.parse(letter.json) });
    }
  }

  async #apply(call: Call, journal: Journal, replies: Reply[]): Promise<void> {
    this.#scheduler.add(() => this.#takeMessage(call));
    const earlier = [...call.open.keys()];
    for (const [index, reply] of replies.entries()) {
      if (reply.type === "unaware" || reply.type === "attempted" || reply.type === "stuck") continue;
      const [other] = reply.type === "receive" ? call.waitsOf("receive", reply.name) : [];
      if (other !== undefined && earlier.includes(other.request.op)) journal.warn(OPEN_RECEIVE);
      if (reply.type === "idle") {
        if (reply.returned) for (const { retries } of call.open.values()) retries?.forbidRetries();
        this.#answerSignals(call);
      } else if (reply.type === "observed") {
        call.isCancelling = false;
      } else if (reply.type === "drop") {
        call.open.get(reply.op)?.stop?.();
        call.open.delete(reply.op);
        const unread = call.taken.get(reply.op);
        if (unread !== undefined) call.messages.unshift(unread);
      } else if (reply.type === "end") {
        // No later step would replay the last turn.
        await journal.step();
        const result = "fail" in reply ? { fail: reply.fail } : { done: reply.done };
        for (const { refusal } of call.open.values()) {
          if (refusal !== undefined) journal.warn(`it never awaited this error: ${refusal}`, true);
        }
        this.#end(call, limitResult(result, "the result"));
      } else {
        const open = { request: reply, isAnswered: false, isUnaware: replies[index - 1]?.type === "unaware" };
        call.open.set(reply.op, open);
        const isCancelled = (call.isCancelling || open.isUnaware) && isCancellable(reply);
        const result = isCancelled ? CANCELLED : this.#perform(call, journal, open);
        if (result !== undefined) this.answer(call, reply.op, result);
      }
    }
  }

  /** Returns the operation's answer, unless that comes later. */
  #perform(call: Call, journal: Journal, open: Open): Result | undefined {
    const { request } = open;
    const { clock } = this.#scheduler;
    const answer = (result: Result) => this.answer(call, request.op, result);
    open.refusal = findRefusal(request) ?? ("input" in request ? this.findKeyMismatch(request) : undefined);
    if (open.refusal !== undefined) return failure(open.refusal);
    switch (request.type) {
      case "read":
        return { done: this.store.read(request.table, request.key) };
      case "write":
        this.store.write(request.table, request.key, JSON.stringify(request.value));
        return DONE;
      case "delete":
        this.store.delete(request.table, request.key);
        return DONE;
      case "scan":
        return { done: this.store.scan(request.table, request) };
      case "append":
        for (const record of request.records) this.store.append({ ...record, color: request.color, time: clock.now });
        return DONE;
      case "call":
      case "send": {
        const callee = this.start({ ...request, traceparent: call.request.traceparent }, call);
        if (request.type === "send") return { done: callee.id };
        callee.onEnd = answer;
        open.callee = callee;
        open.cancel = () => this.cancel(callee);
        return undefined;
      }
      case "effect": {
        const { op, name, retry = {} } = request;
        const hash = fnv1a(name);
        const count = call.effectsByHash.get(hash) ?? 0;
        call.effectsByHash.set(hash, count + 1);
        const effect = { op, name, retry, once: `${call.id}-${hex32(hash)}-${count}` };
        const onEnd = (result: Result) => answer(limitResult(result, "an effect's result"));
        const retries = (open.retries = new Retries(this.#scheduler, journal, effect, onEnd));
        open.stop = () => retries.stop();
        open.cancel = () => retries.cancel();
        return undefined;
      }
      case "sleep": {
        const time = request.until ?? clock.now + (request.seconds ?? 0) * 1000;
        if (time <= clock.now) return DONE;
        open.stop = clock.at(time, () => answer(DONE));
        return undefined;
      }
      case "cancel": {
        const other = this.calls.get(request.id);
        if (other !== undefined) this.#scheduler.add(() => this.cancel(other));
        return DONE;
      }
      case "sync":
        return DONE;
      case "notify":
      case "post": {
        const recipient = this.deliver(request.type === "post" ? "message" : "signal", request);
        return recipient instanceof WorkerError ? failure((open.refusal = recipient.message)) : DONE;
      }
      case "signal":
      case "receive":
      case "promise":
        return undefined;
    }
  }

  /** Returns the call that has got the signal or message, or the reason why none has. */
  deliver(kind: Delivery, { name, value, ...to }: Signal, idempotencyKey?: string): Call | WorkerError {
    const isRecipient = ({ id, request, result }: Call) =>
      "id" in to ? id === to.id : result === undefined && request.function === to.function && request.key === to.key;
    const call = [...this.calls.values()].find(isRecipient);
    const json = JSON.stringify(value);
    const identity = JSON.stringify([to, name, idempotencyKey]);
    const sent = this.#sent.get(identity);
    const kept = sent === undefined || sent.letter.isDropped ? undefined : { call: sent.call, json: sent.letter.json };
    const earlier = kind === "signal" ? call && { call, json: call.signals.get(name) } : kept;
    if (earlier?.json === json) return earlier.call;
    if (earlier?.json) return new WorkerError(`${kind} '${name}' of call ${earlier.call.id} has another value`, 409);
    if (!call || call.result) return new WorkerError(`there is no unfinished call for ${kind} '${name}'`, 409);
    if (kind === "signal") {
      call.signals.set(name, json);
      this.#answerSignals(call);
      return call;
    }
    const bytes = call.messages.reduce((sum, each) => sum + Buffer.byteLength(each.json), Buffer.byteLength(json));
    if (call.messages.length >= MAX_MESSAGES || bytes > MAX_MESSAGE_BYTES) {
      return new WorkerError(`call ${call.id} has too many unread messages: send it again later`, 429);
    }
    const letter = { name, json, isForKey: !("id" in to) };
    call.messages.push(letter);
    if (idempotencyKey !== undefined) this.#sent.set(identity, { call, letter });
    this.#scheduler.add(() => this.#takeMessage(call));
    return call;
  }

  #answerSignals(call: Call): void {
    for (const [name, json] of call.signals) {
      for (const { request } of call.waitsOf("signal", name)) this.answer(call, request.op, { done: JSON.parse(json) });
    }
  }

  cancel(call: Call): void {
    if (call.result !== undefined) return;
    if (call.journal === undefined) return this.#end(call, CANCELLED);
    call.isCancelling = true;
    for (const [op, open] of call.open) {
      if (!isCancellable(open.request)) continue;
      if (open.cancel === undefined) this.answer(call, op, CANCELLED);
      else open.cancel();
    }
  }

  #end(call: Call, result: Result): void {
    call.result = result;
    for (const open of call.open.values()) open.stop?.();
    call.open.clear();
    for (const letter of call.messages) {
      if (letter.isForKey) this.#heldFor(call).push(letter);
      else letter.isDropped = true;
    }
    if (call.queue !== undefined) {
      const index = call.queue.indexOf(call);
      call.queue.splice(index, 1);
      const [next] = call.queue;
      if (index === 0 && next !== undefined) this.#scheduler.add(() => this.#begin(next));
    }
    call.onEnd?.(result);
  }
}

function isCancellable(request: OperationRequest): boolean {
  return WAITS.has(request.type) && !request.shield;
}
