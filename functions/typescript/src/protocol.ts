// The messages of the handler protocol, version 2 (docs/reference/handler-protocol.md).

import type { FailureKind } from "./errors.js";
import { type Members, describeFlaw, findInexact, isContainer, mayHaveFlaw, parseMarked } from "./json.js";
import { type Note, revealNotes } from "./recorded.js";
import { messageOf } from "./shared/causes.js";
import { mayHaveInexact } from "./shared/numbers.js";

export const CONTENT_TYPE = "application/vnd.flexlog.functions.v2";
export const SDK = "typescript/0.2.0";
/** The revision of the protocol that a worker must have. */
export const REVISION = 2;
/**
 * The reply to a worker below that. Such a worker would take `stuck` for a crash, and make dead letters. It keeps the
 * call if it cannot read a message, and shows the first 200 characters.
 */
export const OLD_WORKER =
  '{"refused":"this SDK needs workers of 0.1.3 or later: ' +
  'upgrade all workers, then run `flexlog-functions retry --stuck`"}\n';
export const MAX_REQUEST_LINE_BYTES = 16 << 20;
const MAX_RESPONSE_LINE_BYTES = 8 << 20;
const MAX_TEXT_CHARACTERS = 16_384;

export interface Fail {
  kind: FailureKind;
  message: string;
}

export interface Start {
  function: string;
  version: number;
  id: string;
  key?: string | null;
  input: unknown;
  now: number;
  /** A secret that is the same in each replay. */
  seed?: string;
  /** Goes into the keys of its effects. A call that began with an earlier worker or SDK has none, and their rules. */
  salt?: number;
  traceparent?: string | null;
  /** Whether a schedule or consumer started the call. */
  triggered?: boolean | null;
  /** Says which messages and fields the worker knows. */
  revision?: number | null;
  eager?: boolean | null;
  /** Set here if an answer follows in its line. */
  isReplay?: boolean;
}

export interface Answer {
  op: number;
  now: number;
  done?: unknown;
  note?: Note;
  fail?: Fail;
  /** That of the effect in its first run. */
  memo?: string;
  cancellation?: boolean | null;
  eager?: boolean | null;
}

export interface AttemptOrder {
  op: number;
  number: number;
  once: string;
  /** The name that the worker knows the effect by. */
  name?: string;
  memo?: string;
}

export type Message =
  | { type: "describe" }
  | { type: "start"; body: Start; inputError?: string | undefined }
  | { type: "answer"; body: Answer }
  | { type: "attempt"; body: AttemptOrder }
  | { type: "abort"; body: Pick<AttemptOrder, "op" | "number"> };

/** A request that breaks the protocol. */
export class ProtocolError extends Error {}

const REQUIRED_FIELDS = new Map<string, [name: string, type: string][]>([
  ["describe", []],
  ["start", Object.entries({ function: "string", version: "number", id: "string", now: "number" })],
  ["answer", Object.entries({ op: "number", now: "number" })],
  ["attempt", Object.entries({ op: "number", number: "number", once: "string" })],
  ["abort", Object.entries({ op: "number", number: "number" })],
]);

const isObject = (value: unknown): value is Members => isContainer(value) && !Array.isArray(value);

function decodeMessage(message: unknown): Message {
  if (isObject(message) && "encoded_answer" in message) return decodeMessage({ answer: message.encoded_answer });
  const [type, extra] = isObject(message) ? Object.keys(message) : [];
  if (type === undefined || extra !== undefined) throw new ProtocolError("a message must be an object with one member");
  const fields = REQUIRED_FIELDS.get(type);
  if (fields === undefined) throw new ProtocolError(`unknown message '${type}': upgrade the package flexlog-functions`);
  const body = (message as Members)[type];
  if (!isObject(body)) throw new ProtocolError(`the message '${type}' must hold an object`);
  for (const [name, expected] of fields) {
    if (typeof body[name] !== expected)
      throw new ProtocolError(`the message '${type}' needs the ${expected} '${name}'`);
  }
  if (type === "answer") {
    const isValid = isObject(body.fail) ? typeof body.fail.message === "string" : "done" in body && !body.fail;
    if (!isValid) throw new ProtocolError("an answer needs 'done', or 'fail' with a message");
  }
  return { type, body } as unknown as Message;
}

/** Turns a value into a failure if `findProblem` has a reason. */
function refuse(message: Message, findProblem: (value: unknown) => string | undefined): void {
  if (message.type === "start") {
    message.inputError ??= findProblem(message.body.input ?? null);
  } else if (message.type === "answer" && !message.body.fail) {
    const why = findProblem(message.body.done);
    if (why !== undefined) message.body.fail = { kind: "failed", message: why };
  }
}

/** Decodes the JSON of a request's line. */
export function decodeLine(json: string): Message[] {
  const text = revealNotes(json);
  let parsed: unknown;
  try {
    parsed = JSON.parse(text);
  } catch (error) {
    throw new ProtocolError(`a line is not JSON: ${messageOf(error)}`);
  }
  const isMarked = mayHaveInexact(text);
  if (isMarked) parsed = parseMarked(text);
  if (!Array.isArray(parsed)) throw new ProtocolError("a line must be an array of messages");
  const messages = parsed.map(decodeMessage);
  if (messages[0]?.type === "start") messages[0].body.isReplay = messages[1]?.type === "answer";
  if (isMarked) for (const message of messages) refuse(message, findInexact);
  // Otherwise a caller's value would make the call stuck, and block its key, as soon as the function passes it on.
  if (mayHaveFlaw(json)) for (const message of messages) refuse(message, describeFlaw);
  return messages;
}

/** Says why the worker could not read these fields of a message. It refuses smaller excesses itself. */
export function findExcess(fields: string, what: string): string | undefined {
  const limit = MAX_RESPONSE_LINE_BYTES - 256;
  if (fields.length * 3 <= limit || new TextEncoder().encode(fields).length <= limit) return undefined;
  return `${what} has more than 8 MiB: store it elsewhere, and pass a reference to it`;
}

/** An effect's identity, and the defaults of its call's input if they follow. */
export function splitMemo(memo: string): [identity: string, defaults?: string] {
  const index = memo.indexOf("{");
  return index < 0 ? [memo] : [memo.slice(0, index), memo.slice(index)];
}

/** An error's message or stack as JSON: bounded, and without lone surrogates. */
export function encodeMessage(message: string): string {
  const bounded = message.length > MAX_TEXT_CHARACTERS ? `${message.slice(0, MAX_TEXT_CHARACTERS)}…` : message;
  return JSON.stringify(bounded.toWellFormed());
}
