// What the cases use. They run unchanged in every runtime, so they reach processes only through `remote`.

import { assert } from "chai";
import { Client, type ClientOptions, type Log, type LogRecord } from "flexlog";

/**
 * - `lose`: the node answers, and the connection breaks before the response.
 * - `cut`: the connection breaks after the first byte of `text` in a response's body.
 * - `replace`, `refuse`: the proxy answers itself, after the node or without asking it.
 */
export interface Fault {
  kind: "lose" | "cut" | "replace" | "refuse";
  status?: number;
  headers?: Record<string, string>;
  text?: string;
}

/** What a case may ask of the process that runs the tests. */
export interface Controls {
  kill(): Promise<void>;
  start(): Promise<void>;
  /** Each must have happened by the end of the case. */
  addFaults(...faults: Fault[]): Promise<void>;
  keepConnections(): Promise<void>;
  awaitRelayed(text: string): Promise<void>;
  token(principal: string, roles: string, prefix: string): Promise<string>;
  revoke(token: string): Promise<void>;
}

export interface Setup {
  runtime: "Node.js" | "workerd" | "Chromium";
  title: string;
  /** For the case's colors and principals. */
  name: string;
  /** `proxy` leads to `node`; `secured` has rights on; nothing listens at `unreachable`. */
  urls: Record<"node" | "proxy" | "secured" | "unreachable" | "controls", string>;
}

export class Kit {
  readonly setup: Setup;
  /** What the clients have logged. */
  readonly warnings: string[] = [];
  readonly retries: string[] = [];
  readonly #clients: Client[] = [];
  readonly client: Client;
  readonly log: Log;

  constructor(setup: Setup) {
    this.setup = setup;
    this.client = this.connect();
    this.log = this.client.color(setup.name);
  }

  connect(options: ClientOptions = {}): Client {
    const logger = {
      warn: (text: string) => this.warnings.push(text),
      debug: (text: string) => this.retries.push(text),
    };
    const client = new Client({ url: this.setup.urls.node, logger, ...options });
    this.#clients.push(client);
    return client;
  }

  /** The case's color, through the proxy. */
  proxied(options: ClientOptions = {}): Log {
    return this.connect({ url: this.setup.urls.proxy, ...options }).color(this.setup.name);
  }

  async remote<K extends keyof Controls>(name: K, ...args: Parameters<Controls[K]>): Promise<string> {
    const response = await fetch(`${this.setup.urls.controls}/${name}`, { method: "POST", body: JSON.stringify(args) });
    const text = await response.text();
    assert(response.ok, text);
    return text;
  }

  close(): void {
    for (const client of this.#clients) client.close();
  }
}

export type Cases = Record<string, (kit: Kit) => Promise<void>>;

/** Asserts that a call fails in this way, and returns its error. */
export async function fails<E extends Error>(call: Promise<unknown>, Class: new (...args: any[]) => E, text = /./) {
  const outcome = await call.then(
    () => "no error",
    (error: unknown) => error,
  );
  assert.instanceOf(outcome, Class, String(outcome));
  assert.match((outcome as E).message, text);
  return outcome as E;
}

/** The next `count` items, or all. The iterator stays open. */
export async function take<T>(items: AsyncIterator<T>, count = Infinity): Promise<T[]> {
  const taken: T[] = [];
  while (taken.length < count) {
    const { done, value } = await items.next();
    if (done) break;
    taken.push(value);
  }
  return taken;
}

export async function texts(records: AsyncIterator<LogRecord>, count?: number): Promise<string[]> {
  return (await take(records, count)).map((record) => record.text);
}
