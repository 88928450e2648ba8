// The worker's side of the protocol, by hand.

import { createHmac } from "node:crypto";
import { once } from "node:events";
import { type ClientRequest, type IncomingMessage, request } from "node:http";
import { createInterface } from "node:readline";

import { type Definition, fetchHandler } from "flexlog-functions";

export const TYPE = "application/vnd.flexlog.functions.v2";
export const KEY = "a key for tests ✓";
export const ID = "000102030405060708090a0b0c0d0e0f";

// oxlint-disable-next-line typescript/no-explicit-any -- tests look into replies of any shape
export type Json = any;

export function start(name: string, input: unknown = null, more: object = {}): object {
  return { start: { function: name, version: 1, id: ID, key: null, input, now: 1000, revision: 2, ...more } };
}

export function answer(op: number, done: unknown = null, more: object = {}): object {
  return { answer: { op, now: 2000 + op, done, ...more } };
}

export function attempt(op: number, number = 1): object {
  return { attempt: { op, number, once: `once-${op}` } };
}

export const IDLE = { idle: {} };

export class Signer {
  readonly headers: Record<string, string>;
  readonly #key: string;
  #previous: string;

  constructor(key = KEY, seconds = Math.floor(Date.now() / 1000)) {
    this.#key = key;
    this.#previous = this.#mac(`v2.${seconds}.abc`);
    this.headers = { "content-type": TYPE, "flexlog-signature": `t=${seconds},n=abc,v2=${this.#previous}` };
  }

  #mac(text: string): string {
    return createHmac("sha256", this.#key).update(text).digest("hex");
  }

  line(...messages: object[]): string {
    const json = JSON.stringify(messages);
    this.#previous = this.#mac(this.#previous + json);
    return `${this.#previous} ${json}\n`;
  }
}

export function parseLines(body: string): Json[] {
  return body
    .split("\n")
    .slice(0, -1)
    .map((line) => line && JSON.parse(line));
}

export function post(chunks: (string | Uint8Array)[], headers: Record<string, string> = { "content-type": TYPE }) {
  const body = new ReadableStream({
    start(controller) {
      for (const chunk of chunks) controller.enqueue(Buffer.from(chunk));
      controller.close();
    },
  });
  return new Request("http://handler.invalid/", { method: "POST", headers, body, duplex: "half" });
}

/** The replies of an unsigned handler to a whole body. */
export async function repliesTo(definition: Definition, ...chunks: (string | Uint8Array)[]): Promise<Json[]> {
  const response = await fetchHandler({ functions: [definition], allowUnsigned: true })(post(chunks));
  return parseLines(await response.text());
}

export function replies(definition: Definition, ...messages: object[]): Promise<Json[]> {
  return repliesTo(definition, `${JSON.stringify(messages)}\n`);
}

/** A signed request whose body stays open. */
export class Stream {
  readonly request: ClientRequest;
  readonly response: Promise<IncomingMessage>;
  readonly #signer = new Signer();
  readonly #lines: Promise<AsyncIterator<string>>;

  constructor(url: string) {
    this.request = request(url, { method: "POST", headers: this.#signer.headers, agent: false });
    this.request.setHeader("connection", "keep-alive").flushHeaders();
    this.response = once(this.request, "response").then(([response]) => response as IncomingMessage);
    this.#lines = this.response.then((input) => {
      // A test that breaks the connection sees that in the handler.
      const lines = createInterface({ input }).on("error", () => {});
      return lines[Symbol.asyncIterator]();
    });
  }

  send(...messages: object[]): this {
    this.request.write(this.#signer.line(...messages));
    return this;
  }

  /** The next `count` replies, or fewer if the response ends. */
  async take(count = Infinity): Promise<Json[]> {
    const lines = await this.#lines;
    const taken = [];
    while (taken.length < count) {
      const { value, done } = await lines.next();
      if (done) break;
      taken.push(value && JSON.parse(value));
    }
    return taken;
  }

  [Symbol.dispose](): void {
    this.request.on("error", () => {}).destroy();
  }
}

/** A promise, and the function that resolves it. */
export function gate<T = void>(): [Promise<T>, (value: T) => void] {
  let open!: (value: T) => void;
  return [new Promise<T>((resolve) => (open = resolve)), open];
}
