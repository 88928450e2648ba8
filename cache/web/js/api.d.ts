// The interface of the package. The modules beside this file are checked against it.

// @ts-ignore Yjs is optional; without it `Doc` is `any`.
import type { Doc } from "yjs";

/** A value: plain objects and arrays at most 100 deep, finite numbers, and strings without lone surrogates. */
export type Json = null | boolean | number | string | readonly Json[] | { readonly [key: string]: Json };

/** 64 bits with a sign. What is read is a bigint only beyond 2^53. */
export type Integer = number | bigint;

export type ErrorCode =
  | "invalid" // a name, a value, an option, or a use of the interface
  | "offline"
  | "denied"
  | "full"
  | "too-large"
  | "refused" // it was committed, and taken back
  | "procedure" // the procedure's own reason
  | "closed"
  | "damaged" // the disk, or an update of a text
  | "newer" // a later release wrote the disk
  | "disk"
  | "undurable" // a disk is not deleted, as it has such writes
  | "setup" // the WebAssembly module or Yjs cannot be loaded
  | "miss"; // only within a transaction or a listener: let it pass

/** All that the package throws. */
export class CacheError extends Error {
  constructor(code: ErrorCode, message: string, options?: { cause?: unknown });
  readonly code: ErrorCode;
}

/** A disk other than the browser's. Only one cache at a time may use it. */
export interface Disk {
  /** The last whole save and all after it, in order. */
  load(): Promise<Uint8Array[]>;
  /**
   * Resolves once the bytes outlast a crash. Whole ones replace all earlier ones, in one step. With them the disk has so many
   * transactions that are not durable.
   */
  save(bytes: Uint8Array, isWhole: boolean, undurable: number): Promise<void>;
}

export interface Options {
  /** The sites' `ws:` or `wss:` addresses, the preferred one first. */
  sites: readonly string[];
  /** Asked for at each connection. */
  token: string | (() => string | Promise<string>);
  /** The name of a disk in the browser, one for each user. Without a disk, what is unsent ends with the page. */
  disk?: string | Disk;
  /** How many objects are kept besides those that are held; 512 by default. */
  capacity?: number;
  /** For where there is none, as in Node 20: the class of the package `ws`. */
  WebSocket?: new (url: string) => object;
  /** The file `flexlog-cache/core.wasm`, for bundlers that do not bring it along: its address or its bytes. */
  wasm?: string | URL | BufferSource;
}

export interface Counter {
  get(): Integer;
  add(by: Integer): void;
}

export interface Max {
  get(): Integer | undefined;
  raise(to: Integer): void;
}

/** Of concurrent values one wins. */
export interface Register {
  get(): Json | undefined;
  put(value: Json): void;
}

/** An add wins over a concurrent remove. */
export interface SharedSet {
  /** In the order of their JSON. */
  get(): Json[];
  has(member: Json): boolean;
  add(member: Json): void;
  /** Gives whether it was there. */
  remove(member: Json): boolean;
}

/** Of concurrent values of a key one wins, and any wins over a concurrent remove. */
export interface SharedMap {
  entries(): Map<string, Json>;
  get(key: string): Json | undefined;
  put(key: string, value: Json): void;
  /** Gives whether it was there. */
  remove(key: string): boolean;
}

/** Valid while its function runs. A scope is a name, or a prefix that ends in `/`. */
export interface Transaction {
  counter(name: string): Counter;
  max(name: string): Max;
  register(name: string): Register;
  set(name: string): SharedSet;
  map(name: string): SharedMap;
  /** The names within a scope that have anything under them, in order. */
  names(scope: string): string[];
  /** Fetches those that are missing in one round trip. */
  need(...scopes: string[]): void;
}

/** Valid while its listener runs. */
export interface View {
  counter(name: string): Integer;
  max(name: string): Integer | undefined;
  register(name: string): Json | undefined;
  set(name: string): Json[];
  map(name: string): Map<string, Json>;
  /** One member of a set, without reading the others. */
  has(name: string, member: Json): boolean;
  /** One key of a map, without reading the others. */
  get(name: string, key: string): Json | undefined;
  names(scope: string): string[];
  need(...scopes: string[]): void;
}

export interface Commit<T> {
  /** What the function returned. */
  value: T;
  /** Resolves once it is on the disk; without a disk, at once. */
  saved(): Promise<void>;
  /** Resolves once enough sites have it; rejects if it is refused. */
  durable(): Promise<void>;
}

export interface Hold {
  release(): void;
}

export interface Status {
  /** The address of the site that the cache is connected to. */
  site: string | null;
  /** Whether all sites were tried in vain. */
  offline: boolean;
  /** Transactions that no site has acknowledged. */
  unsent: number;
  /** Transactions that are not known to be at enough sites. */
  undurable: number;
  /** Whether all that the cache has is on the disk. */
  saved: boolean;
  /** Why the disk takes nothing. */
  diskProblem: string | null;
  /** Why the cache is not connected, or its site takes nothing. */
  siteProblem: string | null;
  /** From the call of `close` on, or once any tab has deleted the disk. */
  closed: boolean;
}

/** The `detail` of each event. */
export interface Events {
  /** A transaction was taken back, of this tab or a closed one; or edits of a text could not be committed. */
  refused: { names: string[]; error: CacheError };
  /** The cache is connected to another site, or to its first. */
  moved: { site: string };
  /** Some of what the cache has shown was lost with sites. */
  rewound: null;
  status: Status;
  /** What has no caller to go to, such as a listener's exception. It is logged, unless `preventDefault` is called. */
  error: unknown;
}

export interface CacheEventTarget extends EventTarget {
  addEventListener<K extends keyof Events>(
    type: K,
    listener: (event: CustomEvent<Events[K]>) => void,
    options?: boolean | AddEventListenerOptions,
  ): void;
  addEventListener(...parameters: Parameters<EventTarget["addEventListener"]>): void;
  removeEventListener<K extends keyof Events>(type: K, listener: (event: CustomEvent<Events[K]>) => void): void;
  removeEventListener(...parameters: Parameters<EventTarget["removeEventListener"]>): void;
}

export interface Cache extends CacheEventTarget {
  /**
   * Runs a function at once, and commits all of its writes or none. If it misses an object, that is fetched and the function runs
   * again, so it should do nothing but read and write. It cannot be async.
   */
  transact<T>(run: (tx: Transaction) => T): Promise<Commit<T>>;
  /** Resolves once the scope is in the cache, and keeps it there. */
  hold(scope: string): Promise<Hold>;
  /**
   * Holds a scope, and calls the listener once it is there, with all names in it, and then with those that have changed. If the
   * listener misses an object, that is fetched and it is called again. Returns what ends this.
   */
  on(scope: string, listener: (view: View, names: string[]) => void): () => void;
  /** Runs a procedure at the home site, behind all that this cache has seen and done. */
  call(procedure: string, input?: Json): Promise<Json>;
  /** A live document, held until it is destroyed. The cache destroys it if edits of it are refused, and when it closes. */
  text(name: string): Promise<Doc>;
  readonly status: Status;
  /** Connects anew at once, with a new token. */
  reconnect(): void;
  /** Works offline until `connect`. */
  disconnect(): void;
  connect(): void;
  /** Resolves once all is on the disk. It does not wait for sites. */
  close(): Promise<void>;
}

/** Resolves once the disk is read. It does not wait for a site. */
export function open(options: Options): Promise<Cache>;

/**
 * Deletes a disk of the browser, and closes the caches of all tabs that use it. Without `force` it fails with `undurable` while any
 * tab, open or closed, has writes there that are not durable.
 */
export function deleteDisk(name: string, options?: { force?: boolean }): Promise<void>;
