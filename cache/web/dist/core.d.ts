/* tslint:disable */
/* eslint-disable */

/**
 * A [`CacheCore`], whose methods these are.
 */
export class Core {
    free(): void;
    [Symbol.dispose](): void;
    /**
     * Ends the draft without effect.
     */
    abort(): void;
    /**
     * Includes an edit that is not committed yet in `lost` events, until `clearUncommitted`.
     */
    addUncommitted(name: string, update: Uint8Array | number[]): void;
    /**
     * Merges another disk into this cache, and returns whether that was possible.
     */
    adopt(now: number, saves: Saves): boolean;
    /**
     * Sets the register.
     */
    assign(name: string, value: string): void;
    /**
     * The message that follows a snapshot.
     */
    authorsMessage(): Uint8Array;
    /**
     * A socket is open, and its token is being fetched.
     */
    awaitToken(now: number, connection: number): void;
    /**
     * Begins a draft.
     */
    begin(): void;
    /**
     * Calls a procedure, and returns the number that the answer will have.
     */
    call(procedure: string, input: string): number;
    /**
     * Forgets the edits of `addUncommitted`.
     */
    clearUncommitted(): void;
    /**
     * A connection has failed or ended.
     */
    closed(now: number, connection: number, why: string): void;
    /**
     * Ends the draft, and returns its ticket; 0 if it writes nothing.
     */
    commit(): number;
    /**
     * Adds to the counter.
     */
    count(name: string, by: bigint): void;
    /**
     * The counter.
     */
    counter(name: string): bigint;
    /**
     * Lets a name be used without fetching it.
     */
    create(name: string): void;
    /**
     * Deletes everything under a name.
     */
    delete(name: string): void;
    /**
     * The browser has dropped the disk.
     */
    diskLost(now: number): void;
    /**
     * Passes the outputs so far to the driver, without beginning to save or send.
     */
    drain(driver: import('../js/driver.js').Outputs): void;
    /**
     * Passes the outputs to the driver, and returns the time at which to call this again.
     */
    drive(now: number, driver: import('../js/driver.js').Outputs): number;
    /**
     * Adds a Yjs update to the text.
     */
    edit(name: string, update: Uint8Array | number[]): void;
    /**
     * The members of the set, or the keys and values of the map in turn.
     */
    entries(name: string, is_map: boolean): string;
    /**
     * Gives up the disk and the connection.
     */
    follow(): void;
    /**
     * A frame has arrived.
     */
    frame(now: number, connection: number, frame: Uint8Array | number[]): void;
    /**
     * The value of a key; for a member of the set it is empty.
     */
    get(name: string, is_map: boolean, key: string): string | undefined;
    /**
     * Whether a held scope has arrived.
     */
    has(held: string): boolean;
    /**
     * Holds a scope, and returns what to ask for and to release.
     */
    hold(now: number, scope: string): string;
    /**
     * The index of an item.
     */
    indexOf(name: string, id: string): number | undefined;
    /**
     * Inserts an item, and returns its id.
     */
    insert(name: string, index: number, value: string): string;
    /**
     * Whether the token belongs to another user than the disk.
     */
    isLocked(): boolean;
    /**
     * Whether the cache is connected, and has the site's copy of a held scope.
     */
    isSynced(held: string): boolean;
    /**
     * Up to `count` items of the list from an index on, as objects with `id` and `value`.
     */
    items(name: string, from: number, count: number): string;
    /**
     * Joins the presences under a name, and returns the new one's number.
     */
    join(name: string): number;
    /**
     * Takes over the disk that has these saves.
     */
    lead(now: number, saves: Saves): void;
    /**
     * Ends a presence.
     */
    leave(now: number, presence: number): void;
    /**
     * The number of items in the list.
     */
    listLength(name: string): number;
    /**
     * The maximum.
     */
    max(name: string): bigint | undefined;
    /**
     * If the draft has missed something, the scopes to hold for its next run.
     */
    missed(): string | undefined;
    /**
     * Moves an item, and returns whether it is in the list.
     */
    moveItem(name: string, id: string, index: number): boolean;
    /**
     * The names within a scope.
     */
    names(scope: string): string;
    /**
     * Asks for a scope.
     */
    need(scope: string): void;
    /**
     * Starts from the saves of its disk. `seed` is 16 random bytes.
     */
    constructor(sites: number, capacity: number, has_disk: boolean, seed: Uint8Array | number[], saves: Saves);
    /**
     * Handles a message of another tab.
     */
    onTabMessage(now: number, message: Uint8Array | number[]): void;
    /**
     * A connection is open, and this is its token.
     */
    opened(now: number, connection: number, token: string): void;
    /**
     * The others under a presence's name: the id, the user and the state of each in turn.
     */
    peers(presence: number): string;
    /**
     * Why the site does not accept a presence.
     */
    presenceProblem(presence: number): import('../js/error.js').CacheError | undefined;
    /**
     * Gives a key a value.
     */
    put(name: string, is_map: boolean, key: string, value: string): void;
    /**
     * Raises the maximum.
     */
    raise(name: string, to: bigint): void;
    /**
     * Asks for a new connection.
     */
    reconnect(now: number): void;
    /**
     * The register.
     */
    register(name: string): string | undefined;
    /**
     * Ends a hold.
     */
    release(held: string): void;
    /**
     * Removes an item, and returns whether it was in the list.
     */
    removeItem(name: string, id: string): boolean;
    /**
     * Removes a key, and returns whether it was there.
     */
    remove(name: string, is_map: boolean, key: string): boolean;
    /**
     * Turns the output `keys` on or off.
     */
    reportKeys(is_on: boolean): void;
    /**
     * Passes the status to the driver.
     */
    report(driver: import('../js/driver.js').Outputs): void;
    /**
     * The last save is on the disk, unless there is a problem.
     */
    saved(now: number, problem?: string | null): void;
    /**
     * Replaces a presence's state.
     */
    setPresence(presence: number, state?: string | null): void;
    /**
     * Evicts what is above the capacity.
     */
    shrink(now: number): void;
    /**
     * The leader's state for a new follower.
     */
    snapshot(): Uint8Array;
    /**
     * Why unsaved transactions can be neither saved nor sent.
     */
    stall(): string | undefined;
    /**
     * The next message for other tabs; empty if there is none.
     */
    tabMessage(): Uint8Array;
    /**
     * Replaces an item's value, and returns whether it is in the list.
     */
    updateItem(name: string, id: string, value: string): boolean;
    /**
     * The Yjs updates that make up the text.
     */
    updates(name: string): Uint8Array[];
}

/**
 * The saves of a disk, in order.
 */
export class Saves {
    free(): void;
    [Symbol.dispose](): void;
    /**
     * An empty list.
     */
    constructor();
    /**
     * Appends a save.
     */
    push(save: Uint8Array | number[]): void;
}

export type InitInput = RequestInfo | URL | Response | BufferSource | WebAssembly.Module;

export interface InitOutput {
    readonly memory: WebAssembly.Memory;
    readonly __wbg_core_free: (a: number, b: number) => void;
    readonly __wbg_saves_free: (a: number, b: number) => void;
    readonly core_abort: (a: number) => void;
    readonly core_addUncommitted: (a: number, b: number, c: number, d: number, e: number) => [number, number];
    readonly core_adopt: (a: number, b: number, c: number) => [number, number, number];
    readonly core_assign: (a: number, b: number, c: number, d: number, e: number) => [number, number];
    readonly core_authorsMessage: (a: number) => [number, number];
    readonly core_awaitToken: (a: number, b: number, c: number) => void;
    readonly core_begin: (a: number) => void;
    readonly core_call: (a: number, b: number, c: number, d: number, e: number) => [number, number, number];
    readonly core_clearUncommitted: (a: number) => void;
    readonly core_closed: (a: number, b: number, c: number, d: number, e: number) => void;
    readonly core_commit: (a: number) => [number, number, number];
    readonly core_count: (a: number, b: number, c: number, d: bigint) => [number, number];
    readonly core_counter: (a: number, b: number, c: number) => [bigint, number, number];
    readonly core_create: (a: number, b: number, c: number) => [number, number];
    readonly core_delete: (a: number, b: number, c: number) => [number, number];
    readonly core_diskLost: (a: number, b: number) => void;
    readonly core_drain: (a: number, b: any) => void;
    readonly core_drive: (a: number, b: number, c: any) => number;
    readonly core_edit: (a: number, b: number, c: number, d: number, e: number) => [number, number];
    readonly core_entries: (a: number, b: number, c: number, d: number) => [number, number, number, number];
    readonly core_follow: (a: number) => void;
    readonly core_frame: (a: number, b: number, c: number, d: number, e: number) => void;
    readonly core_get: (a: number, b: number, c: number, d: number, e: number, f: number) => [number, number, number];
    readonly core_has: (a: number, b: number, c: number) => [number, number, number];
    readonly core_hold: (a: number, b: number, c: number, d: number) => [number, number, number, number];
    readonly core_indexOf: (a: number, b: number, c: number, d: number, e: number) => [number, number, number];
    readonly core_insert: (a: number, b: number, c: number, d: number, e: number, f: number) => [number, number, number, number];
    readonly core_isLocked: (a: number) => number;
    readonly core_isSynced: (a: number, b: number, c: number) => [number, number, number];
    readonly core_items: (a: number, b: number, c: number, d: number, e: number) => [number, number, number, number];
    readonly core_join: (a: number, b: number, c: number) => [number, number, number];
    readonly core_lead: (a: number, b: number, c: number) => [number, number];
    readonly core_leave: (a: number, b: number, c: number) => void;
    readonly core_listLength: (a: number, b: number, c: number) => [number, number, number];
    readonly core_max: (a: number, b: number, c: number) => [number, bigint, number, number];
    readonly core_missed: (a: number) => [number, number];
    readonly core_moveItem: (a: number, b: number, c: number, d: number, e: number, f: number) => [number, number, number];
    readonly core_names: (a: number, b: number, c: number) => [number, number, number, number];
    readonly core_need: (a: number, b: number, c: number) => [number, number];
    readonly core_new: (a: number, b: number, c: number, d: number, e: number, f: number) => [number, number, number];
    readonly core_onTabMessage: (a: number, b: number, c: number, d: number) => [number, number];
    readonly core_opened: (a: number, b: number, c: number, d: number, e: number) => void;
    readonly core_peers: (a: number, b: number) => [number, number];
    readonly core_presenceProblem: (a: number, b: number) => any;
    readonly core_put: (a: number, b: number, c: number, d: number, e: number, f: number, g: number, h: number) => [number, number];
    readonly core_raise: (a: number, b: number, c: number, d: bigint) => [number, number];
    readonly core_reconnect: (a: number, b: number) => void;
    readonly core_register: (a: number, b: number, c: number) => [number, number, number];
    readonly core_release: (a: number, b: number, c: number) => [number, number];
    readonly core_remove: (a: number, b: number, c: number, d: number, e: number, f: number) => [number, number, number];
    readonly core_removeItem: (a: number, b: number, c: number, d: number, e: number) => [number, number, number];
    readonly core_report: (a: number, b: any) => void;
    readonly core_reportKeys: (a: number, b: number) => void;
    readonly core_saved: (a: number, b: number, c: number, d: number) => void;
    readonly core_setPresence: (a: number, b: number, c: number, d: number) => [number, number];
    readonly core_shrink: (a: number, b: number) => void;
    readonly core_snapshot: (a: number) => [number, number];
    readonly core_stall: (a: number) => [number, number];
    readonly core_tabMessage: (a: number) => [number, number];
    readonly core_updateItem: (a: number, b: number, c: number, d: number, e: number, f: number, g: number) => [number, number, number];
    readonly core_updates: (a: number, b: number, c: number) => [number, number, number, number];
    readonly saves_new: () => number;
    readonly saves_push: (a: number, b: number, c: number) => void;
    readonly __wbindgen_externrefs: WebAssembly.Table;
    readonly __externref_drop_slice: (a: number, b: number) => void;
    readonly __wbindgen_free: (a: number, b: number, c: number) => void;
    readonly __wbindgen_malloc: (a: number, b: number) => number;
    readonly __wbindgen_realloc: (a: number, b: number, c: number, d: number) => number;
    readonly __externref_table_dealloc: (a: number) => void;
    readonly __wbindgen_start: () => void;
}

export type SyncInitInput = BufferSource | WebAssembly.Module;

/**
 * Instantiates the given `module`, which can either be bytes or
 * a precompiled `WebAssembly.Module`.
 *
 * @param {{ module: SyncInitInput }} module - Passing `SyncInitInput` directly is deprecated.
 *
 * @returns {InitOutput}
 */
export function initSync(module: { module: SyncInitInput } | SyncInitInput): InitOutput;

/**
 * If `module_or_path` is {RequestInfo} or {URL}, makes a request and
 * for everything else, calls `WebAssembly.instantiate` directly.
 *
 * @param {{ module_or_path: InitInput | Promise<InitInput> }} module_or_path - Passing `InitInput` directly is deprecated.
 *
 * @returns {Promise<InitOutput>}
 */
export default function __wbg_init (module_or_path: { module_or_path: InitInput | Promise<InitInput> } | InitInput | Promise<InitInput>): Promise<InitOutput>;
