// The package's public types. The modules in this folder are type-checked against them.

// @ts-ignore Yjs is optional; without it `Doc` is `any`.
import type { Doc } from "yjs";

/** Plain objects and arrays nested at most 100 deep, finite numbers, and strings without lone surrogates. */
export type Json = null | boolean | number | string | readonly Json[] | { readonly [key: string]: Json };

/** A value to write. A property that is `undefined` needs the option `omitUndefined`. */
export type JsonInput = Json | readonly JsonInput[] | { readonly [key: string]: JsonInput | undefined };

/** What may be written to an object of `T`, as in `tx.list<Todo>(name)`. Nothing checks what others have written. */
export type Input<T> = [Json] extends [T] ? JsonInput : T;

/** A signed 64-bit integer. Reads return a bigint only beyond 2^53. */
export type Integer = number | bigint;

export type ErrorCode =
  | "invalid" // an invalid name, value or option, or a misuse of the API
  | "offline"
  | "denied"
  | "full"
  | "too-large"
  | "refused" // the transaction was committed locally and then rolled back
  | "procedure" // the procedure returned an error
  | "closed"
  | "damaged" // the disk or a text update is corrupt
  | "newer" // a newer release wrote the disk
  | "disk"
  | "undurable" // the disk was not deleted, because it has writes that are not durable
  | "setup" // the WebAssembly module or Yjs cannot be loaded
  | "miss"; // a cache miss inside a transaction or listener; let it propagate

/** The class of all errors that the package throws. */
export class CacheError extends Error {
  constructor(code: ErrorCode, message: string, options?: { cause?: unknown });
  readonly code: ErrorCode;
  /** With the code `refused`: the writes that were rolled back. */
  writes?: RefusedWrite[] | undefined;
}

/** One write of a transaction that was rolled back. */
export type RefusedWrite = { name: string } & (
  | { type: "counter"; operation: "add"; value: Integer }
  | { type: "max"; operation: "raise"; value: Integer }
  | { type: "register"; operation: "put"; value: Json }
  | { type: "set"; operation: "add" | "remove"; value: Json }
  | { type: "map"; operation: "put"; key: string; value: Json }
  | { type: "map"; operation: "remove"; key: string }
  | { type: "list"; operation: "insert" | "update"; id: string; value: Json }
  | { type: "list"; operation: "move" | "remove"; id: string }
  | { type: "text"; update: Uint8Array }
  | { type: "delete" }
);

/** Custom storage, used instead of IndexedDB. Only one cache at a time may use it. */
export interface Disk {
  /** Returns the last whole save and all later saves, in order. */
  load(): Promise<Uint8Array[]>;
  /**
   * Resolves once the bytes would survive a crash. A whole save atomically replaces all earlier saves. `undurable` is
   * the number of transactions on the disk, after this save, that are not durable.
   */
  save(bytes: Uint8Array, isWhole: boolean, undurable: number): Promise<void>;
}

export interface Options {
  /** The sites' `ws:` or `wss:` addresses, the preferred one first. */
  sites: readonly string[];
  /** Requested for each connection, once its socket is open. It must arrive within a minute, and be at most 128 KiB. */
  token: string | (() => string | Promise<string>);
  /**
   * The name of a browser disk, one for each user, or custom storage. Tabs that open the same name share one cache.
   * Without a disk, unsent writes are lost when the page closes.
   */
  disk?: string | Disk;
  /** The number of objects cached in addition to the held ones; 512 by default. */
  capacity?: number;
  /** Leaves out properties that are `undefined`, as `JSON.stringify` does, instead of refusing the value. */
  omitUndefined?: boolean;
  /** Used instead of the global WebSocket: for example, the class from the package `ws`. */
  WebSocket?: new (url: string) => object;
  /** The URL or the bytes of `flexlog-cache/core.wasm`, for bundlers that do not include it automatically. */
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

/** Holds one value. If writes are concurrent, one of them wins. */
export interface Register<T = Json> {
  get(): T | undefined;
  put(value: Input<T>): void;
}

/** An add wins over a concurrent remove. */
export interface SharedSet<T = Json> {
  /** Returns the members, sorted by their JSON. */
  get(): T[];
  has(member: Input<T>): boolean;
  add(member: Input<T>): void;
  /** Returns whether the member was present. */
  remove(member: Input<T>): boolean;
}

/** If puts to a key are concurrent, one of them wins. A put wins over a concurrent remove. */
export interface SharedMap<T = Json> {
  entries(): Map<string, T>;
  get(key: string): T | undefined;
  put(key: string, value: Input<T>): void;
  /** Returns whether the key was present. */
  remove(key: string): boolean;
}

export interface Item<T = Json> {
  /** Stays the same when the item is moved or updated, and is never reused. */
  id: string;
  value: T;
}

/** If moves or updates of an item are concurrent, one of them wins. A removal wins over both. */
export interface SharedList<T = Json> {
  get(): Item<T>[];
  length(): number;
  /** One item, without reading the others. */
  at(index: number): Item<T> | undefined;
  indexOf(id: string): number | undefined;
  /** `index` is at most the length. Returns the new item's id. */
  insert(index: number, value: Input<T>): string;
  /** Appends an item, and returns its id. */
  push(value: Input<T>): string;
  /** `index` is the item's index afterwards. `move`, `update` and `remove` return whether the item was in the list. */
  move(id: string, index: number): boolean;
  update(id: string, value: Input<T>): boolean;
  remove(id: string): boolean;
}

/** Valid only while the function passed to `transact` runs. A scope is a name, or a prefix that ends in `/`. */
export interface Transaction {
  counter(name: string): Counter;
  max(name: string): Max;
  register<T = Json>(name: string): Register<T>;
  set<T = Json>(name: string): SharedSet<T>;
  map<T = Json>(name: string): SharedMap<T>;
  list<T = Json>(name: string): SharedList<T>;
  /**
   * Lets this and later transactions use a name without waiting for a site. If the cache lacks it, it reads as empty
   * until it arrives, and writes made in the meantime are merged with the site's state.
   */
  create(name: string): void;
  /** Deletes all types under a name, as far as this transaction sees them. Fetches the object if it is missing. */
  delete(name: string): void;
  /** Returns the names of the non-empty objects in a scope, sorted. */
  names(scope: string): string[];
  /** Fetches the missing scopes in one round trip. */
  need(...scopes: string[]): void;
}

/** A read-only view of the cache. Valid only while its listener runs. */
export interface View {
  counter(name: string): Integer;
  max(name: string): Integer | undefined;
  register<T = Json>(name: string): T | undefined;
  set<T = Json>(name: string): T[];
  map<T = Json>(name: string): Map<string, T>;
  /** One member of a set, without reading the others. */
  has<T = Json>(name: string, member: Input<T>): boolean;
  /** One key of a map, without reading the others. */
  get<T = Json>(name: string, key: string): T | undefined;
  list<T = Json>(name: string): Item<T>[];
  /** The length of a list. */
  length(name: string): number;
  /** One item of a list, without reading the others. */
  at<T = Json>(name: string, index: number): Item<T> | undefined;
  indexOf(name: string, id: string): number | undefined;
  names(scope: string): string[];
  need(...scopes: string[]): void;
}

/** The changed parts of an object, and possibly some unchanged ones. In a listener's first call, all parts. */
export interface Changed {
  /** The map's keys. */
  keys: string[];
  /** The set's members. */
  members: Json[];
  /** The ids of the list's items. */
  items: string[];
}

/** `changed` takes one of `names`, and is valid while the listener runs. */
export type Listener = (view: View, names: string[], changed: (name: string) => Changed) => void;

export interface ListenerOptions {
  /**
   * Calls the listener before `transact` returns, for up to eight transactions in a row. Within an `input` event of
   * the page, this is done for all listeners and transactions.
   */
  immediate?: boolean;
  /** Called when the scope cannot be read: stop showing it. Once it can, the listener is called as at first. */
  onError?: (error: CacheError) => void;
}

/** Another presence that has a state. */
export interface Peer<T = Json> {
  /** Unique under its name. It may change when the peer reconnects. */
  id: number;
  /** The user, as authenticated by the site. */
  who: string;
  state: T;
}

/** State that peers with the same name see, at any site, while the cache is connected. */
export interface Presence<T = Json> {
  /** At most 8 KiB of JSON. `null` withdraws the state, and the presence only watches. */
  set(state: Input<T> | null): void;
  /** Returns the peers, including those in the same cache. The array keeps its identity until they change. */
  get(): Peer<T>[];
  /** Why the presence is not accepted. */
  readonly error?: CacheError | undefined;
  /** Calls the listener after each change of `get()` or `error`. Returns a function that unsubscribes. */
  subscribe(listener: (peers: Peer<T>[]) => void): () => void;
  leave(): void;
}

export interface Commit<T> {
  /** The function's return value. */
  value: T;
  /**
   * Resolves once the transaction is on the disk or durable; without a disk, immediately. This and `durable` reject
   * with `disk` if it can be neither saved nor sent for several seconds. It then stays queued in memory.
   */
  saved(): Promise<void>;
  /** Resolves once enough sites have the transaction; rejects if it is refused. */
  durable(): Promise<void>;
}

export interface Hold {
  release(): void;
}

export interface Status {
  /** The address of the site that the cache is connected to. */
  site: string | null;
  /** Whether every site has failed since the last connection. */
  offline: boolean;
  /** Transactions that no site has acknowledged. */
  unsent: number;
  /** Transactions that are not known to be at enough sites. */
  undurable: number;
  /** Whether the cache's entire state is on the disk. */
  saved: boolean;
  /** The reason why saves are failing. */
  diskProblem: string | null;
  /** The reason why the cache is not connected, or why its site accepts no writes. */
  siteProblem: string | null;
  /** True once `close` has been called, or once any tab has deleted the disk. */
  closed: boolean;
}

/** The `detail` of each event. */
export interface Events {
  /** A transaction of any tab was rolled back; or edits of a text could not be committed. */
  refused: { names: string[]; error: CacheError; writes: RefusedWrite[] };
  /**
   * A text, or a nested type in it, was deleted by someone who had not seen content that this cache had added. Apply
   * `updates` to a new `Y.Doc` to get the whole text as it was before. If the text was evicted meanwhile, they may have
   * only a part of it, or be empty.
   */
  lost: { name: string; updates: Uint8Array[] };
  /** The cache is connected to another site, or to its first. */
  moved: { site: string };
  /** Sites were lost, and with them some writes that the cache had already shown. */
  rewound: null;
  status: Status;
  /** An error with no caller, such as a listener's exception. It is logged unless `preventDefault` is called. */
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
   * Runs a function immediately, and commits all of its writes or none. After a cache miss the object is fetched and
   * the function runs again, so it should have no other side effects. It cannot be async.
   */
  transact<T>(run: (tx: Transaction) => T): Promise<Commit<T>>;
  /** Resolves once the scope is in the cache, and keeps it there. */
  hold(scope: string): Promise<Hold>;
  /**
   * Holds a scope, and calls the listener with all of its names once it is cached, and then with the changed names.
   * After a cache miss the object is fetched and the listener is called again. Returns a function that unsubscribes.
   */
  on(scope: string, listener: Listener, options?: ListenerOptions): () => void;
  /** Resolves once the cache is connected and has the site's copy of a scope, also of a created name. */
  synced(scope: string, options?: { signal?: AbortSignal }): Promise<void>;
  /** Runs a procedure at the home site, after everything that this cache has seen and written. */
  call(procedure: string, input?: JsonInput): Promise<Json>;
  /**
   * A live document, held until it is destroyed. The cache destroys it if edits of it are refused, if the text is
   * deleted, if the user may no longer read it, and when the cache closes. With `create` it does not wait for a site,
   * like `Transaction.create`.
   */
  text(name: string, options?: { create?: boolean }): Promise<Doc>;
  /** Joins a name, at first without a state. If the site refuses the presence, the cache emits `error`. */
  presence<T = Json>(name: string): Presence<T>;
  readonly status: Status;
  /** Reconnects immediately, with a new token from this tab. */
  reconnect(): void;
  /** Takes all tabs of the disk offline, until any tab calls `connect` or this one closes. */
  disconnect(): void;
  connect(): void;
  /** Resolves once all changes are on the disk. It does not wait for sites. */
  close(): Promise<void>;
}

/** Resolves once the disk is read. It does not wait for a site. */
export function open(options: Options): Promise<Cache>;

/**
 * Deletes a browser disk, and closes the caches of all tabs that use it. Without `force` it fails with `undurable`
 * while any tab, open or closed, has writes there that are not durable.
 */
export function deleteDisk(name: string, options?: { force?: boolean }): Promise<void>;
