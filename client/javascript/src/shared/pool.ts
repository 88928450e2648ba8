// Keeps a request that cannot be repeated out of a connection that may be dead.
//
// While a process is frozen, a gateway may forget its connections, and the timers that would close them do not run.
// `fetch` cannot be asked for a new connection. So after a pause, each pooled one first gets a harmless request.

const MAX_IDLE_MS = 2000;
/** A gateway may drop packets silently. Aborting a probe closes its connection, which serves as well as an answer. */
const PROBE_TIMEOUT_MS = 1000;
const MAX_PROBES = 256;

/** Node.js returns a connection to its pool one turn of the event loop after the response. */
const afterTurn = (globalThis as { setImmediate?: (run: () => void) => void }).setImmediate ?? ((run) => run());

/** Sends a request without an effect, and reads its response. It never rejects. */
type Probe = (headers: Record<string, string>, signal: AbortSignal) => Promise<unknown>;

/** What is known of the connections that a `fetch` keeps to one server. */
export class Pool {
  #inFlight = 0;
  /** How many connections there may be. */
  #size = 0;
  /** Depending on the platform, either clock may stand still during a freeze. */
  #lastUse = { wall: 0, monotonic: 0 };
  #isStale = false;
  #probing: Promise<void> | undefined;

  /** Counts a request. A stream keeps its connection until `streamEnd` aborts. */
  async use<T>(request: () => Promise<T>, streamEnd?: AbortSignal): Promise<T> {
    this.#noteUse();
    this.#size = Math.max(this.#size, ++this.#inFlight);
    const release = () => afterTurn(() => this.#inFlight--);
    try {
      return await request();
    } finally {
      if (streamEnd === undefined || streamEnd.aborted) release();
      else streamEnd.addEventListener("abort", release, { once: true });
    }
  }

  /** If connections have been idle, returns a promise that resolves once each has answered or is closed. */
  refresh(probe: Probe): Promise<void> | undefined {
    this.#noteUse();
    if (this.#isStale) this.#probing ??= this.#probeAll(probe).finally(() => (this.#probing = undefined));
    return this.#probing;
  }

  #noteUse(): void {
    const now = { wall: Date.now(), monotonic: performance.now() };
    const idleMs = Math.max(Math.abs(now.wall - this.#lastUse.wall), now.monotonic - this.#lastUse.monotonic);
    this.#isStale ||= this.#size > 0 && idleMs > MAX_IDLE_MS;
    this.#lastUse = now;
  }

  async #probeAll(probe: Probe): Promise<void> {
    await new Promise<void>((resolve) => afterTurn(resolve));
    const length = Math.min(this.#size, MAX_PROBES);
    this.#size = this.#inFlight + 1;
    this.#isStale = false;
    const signal = () => AbortSignal.timeout(PROBE_TIMEOUT_MS);
    // Concurrent probes take a connection each. Only the first stays open, so that the next pause costs one probe.
    await Promise.all(Array.from({ length }, (_, index) => probe(index > 0 ? { connection: "close" } : {}, signal())));
    await new Promise<void>((resolve) => afterTurn(resolve));
  }
}

const MAX_SERVERS = 1024;
const pools = new WeakMap<object, Map<string, Pool>>();

/** Clients with the same `fetch` share its connections. */
export function poolOf(fetch: object, server: string): Pool {
  const servers = pools.get(fetch) ?? new Map<string, Pool>();
  const pool = servers.get(server) ?? new Pool();
  pools.set(fetch, servers.set(server, pool));
  if (servers.size > MAX_SERVERS) servers.delete(servers.keys().next().value!);
  return pool;
}
