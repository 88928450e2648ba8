// The mount for node:http.

import { once } from "node:events";
import { type IncomingMessage, type ServerResponse, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";

import { type Duration, toMilliseconds } from "./duration.js";
import { Endpoint, type HandlerOptions, NO_KEY, RESPONSE_HEADERS, SIGNATURE_HEADER, refusal } from "./endpoint.js";
import { type Exchange, MAX_UNSENT_BYTES } from "./exchange.js";
import { defer } from "./turns.js";

/** A request listener for node:http or Express. */
export interface NodeHandler {
  (request: IncomingMessage, response: ServerResponse): void;
  /** Refuses new requests, and resolves once the running effects have finished and were reported. */
  drain(): Promise<void>;
}

export interface ServeOptions extends HandlerOptions {
  /** 127.0.0.1 by default. */
  host?: string | undefined;
  /** The variable PORT by default, or else 9080. With 0 the system chooses. */
  port?: number | undefined;
  /** How long running effects may take after SIGTERM, SIGINT or `close`. 30 seconds by default. */
  grace?: Duration | undefined;
  /** Set this to false to print nothing, and to leave signals to your own code. */
  standalone?: boolean | undefined;
}

export interface Served {
  /** The URL to deploy. */
  readonly url: string;
  /** Stops listening, lets running effects finish, and closes all connections. */
  close(): Promise<void>;
}

/** How long a server that closes still answers requests, with {@link DRAINING}. */
const REFUSING_MILLISECONDS = 250;
const DRAINING = refusal(503, "the handler is shutting down: send the request again");
const BODY_TAKEN = refusal(500, "a middleware has read the request's body: mount the handler before body parsers");

function pipeRequest(request: IncomingMessage, response: ServerResponse, exchange: Exchange): void {
  let hasInput = false;
  const resume = () => void request.resume();
  request.on("data", (chunk: Buffer) => {
    hasInput = true;
    const backlog = exchange.receive(chunk);
    if (backlog !== undefined) {
      request.pause();
      void backlog.then(resume);
    } else if (response.writableLength > MAX_UNSENT_BYTES && !response.writableEnded) {
      request.pause();
      response.once("drain", resume);
    }
  });
  request.on("end", () => exchange.endInput());
  response.on("finish", resume);
  // Usually the header leaves together with the first reply, which saves a write.
  defer(() => {
    if (!hasInput && !response.writableEnded) response.flushHeaders();
  });
}

/** What node:http adds to a socket without documenting it. */
interface HttpSocket {
  server?: { requestTimeout?: number };
  parser?: { remove?: () => void } | null;
}

/**
 * A server's `requestTimeout`, five minutes by default, would cut a stream and its effects. Node.js has no setting for
 * one request, so a long one is taken off the server's list, which it joins again when its body ends.
 */
function exemptFromTimeout(request: IncomingMessage, response: ServerResponse): void {
  const socket = request.socket as HttpSocket | undefined;
  const timeout = socket?.server?.requestTimeout;
  if (!timeout) return;
  const exempt = () => {
    if (request.complete) return;
    if (socket.parser?.remove) socket.parser.remove();
    else process.emitWarning(`the server's requestTimeout cuts effects after ${timeout} ms: set it to 0`);
  };
  const timer = setTimeout(exempt, Math.min(timeout / 10, 30_000));
  response.on("close", () => clearTimeout(timer));
}

function listenerOf(endpoint: Endpoint): NodeHandler {
  const exchanges = new Set<Exchange>();
  let drained: Promise<void> | undefined;
  let onDrained: (() => void) | undefined;

  async function handle(request: IncomingMessage, response: ServerResponse): Promise<void> {
    let admitted = await endpoint.admit({
      method: request.method,
      contentType: request.headers["content-type"],
      signature: request.headers[SIGNATURE_HEADER]?.toString(),
    });
    if (typeof admitted === "function" && request.readableDidRead) admitted = BODY_TAKEN;
    // nginx stops forwarding a request once the response has begun, so one that does not stream is read first.
    const readsFirst = typeof admitted === "function" && request.headers["content-length"] !== undefined;
    const body = readsFirst ? await buffer(request) : undefined;
    if (drained !== undefined) admitted = DRAINING;
    if (typeof admitted !== "function") {
      response.writeHead(admitted.status, admitted.headers).end(admitted.body);
      return;
    }
    if (response.destroyed) return;
    response.writeHead(200, RESPONSE_HEADERS);
    const exchange = endpoint.open(admitted, response);
    exchanges.add(exchange);
    response.on("close", () => {
      exchange.close();
      exchanges.delete(exchange);
      if (exchanges.size === 0) onDrained?.();
    });
    if (body !== undefined) {
      void exchange.receive(body);
      exchange.endInput();
      return;
    }
    exemptFromTimeout(request, response);
    pipeRequest(request, response, exchange);
  }

  const listener = (request: IncomingMessage, response: ServerResponse) => {
    handle(request, response).catch((error: Error) => response.destroy(error));
  };
  const drain = () => {
    return (drained ??= new Promise((resolve) => {
      onDrained = resolve;
      if (exchanges.size === 0) resolve();
      for (const exchange of exchanges) exchange.drain();
    }));
  };
  return Object.assign(listener, { drain });
}

/** Serves functions in a server of your own. */
export function nodeHandler(options: HandlerOptions): NodeHandler {
  return listenerOf(new Endpoint(options));
}

/** Serves functions over HTTP, and prints `ready URL`. SIGTERM and SIGINT close the server and then end the process. */
export async function serve(options: ServeOptions): Promise<Served> {
  const graceMilliseconds = Math.min(toMilliseconds(options.grace ?? 30_000, "the option 'grace'"), 2 ** 31 - 1);
  const endpoint = new Endpoint(options, ["host", "port", "grace", "standalone"]);
  const handler = listenerOf(endpoint);
  // Idle connections outlast those of the worker's pool, so that none is closed just as the worker reuses it.
  const timeouts = { requestTimeout: 0, headersTimeout: 60_000, keepAliveTimeout: 120_000 };
  const server = createServer({ ...timeouts, noDelay: true, keepAlive: true, keepAliveInitialDelay: 30_000 }, handler);
  const port = options.port ?? Number(process.env.PORT || 9080);
  await once(server.listen({ host: options.host || "127.0.0.1", port, backlog: 4096 }), "listening");
  const bound = server.address() as AddressInfo;
  const url = `http://${bound.family === "IPv6" ? `[${bound.address}]` : bound.address}:${bound.port}`;

  let closed: Promise<void> | undefined;
  async function shutDown(): Promise<void> {
    process.off("SIGTERM", onSignal).off("SIGINT", onSignal);
    const drained = handler.drain();
    // An attempt in flight counts as failed if its connection closes, but not if it is refused.
    await new Promise((resolve) => setTimeout(resolve, Math.min(REFUSING_MILLISECONDS, graceMilliseconds)));
    const stopped = new Promise((resolve) => server.close(resolve));
    const deadline = setTimeout(() => server.closeAllConnections(), graceMilliseconds);
    await drained;
    // Closing a socket with unread input resets it, which could discard the last replies. So the worker closes first.
    clearTimeout(deadline);
    server.closeIdleConnections();
    const linger = setTimeout(() => server.closeAllConnections(), 500);
    await stopped;
    clearTimeout(linger);
  }
  const close = () => (closed ??= shutDown());
  function onSignal(): void {
    void close().then(() => process.exit());
  }

  if (options.standalone ?? true) {
    process.on("SIGTERM", onSignal).on("SIGINT", onSignal);
    if (endpoint.refusesEverything) process.stderr.write(`warning: ${NO_KEY}\n`);
    process.stdout.write(`ready ${url}\n`);
  }
  return { url, close };
}
