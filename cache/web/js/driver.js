// Drives one core: provides its clock, sockets and disk, and executes its outputs once per microtask.
//
// The core is borrowed while it emits outputs, so anything that may run a user's code is deferred until it returns.

import { CacheError, closed, messageOf } from "./error.js";
import { isLarge, pack } from "./packing.js";
import { refusedWrite } from "./refusals.js";
import { Sockets } from "./sockets.js";

/** @import { Core } from "../dist/core.js" */
/** @import { Disk, Events, Json, RefusedWrite, Status } from "./api.js" */
/** @import { Network } from "./sockets.js" */
/** @import { Tabs } from "./tabs.js" */

/**
 * @typedef {object} Outputs The callbacks that the core invokes; see `src/driver.rs`.
 * @property {(connection: number, site: number) => void} dial
 * @property {(connection: number, frame: Uint8Array<ArrayBuffer>) => void} send
 * @property {(connection: number) => void} close
 * @property {(bytes: Uint8Array, isWhole: boolean) => void} save
 * @property {(names: string) => void} changed
 * @property {(name: string, keys: string) => void} keys Precedes the `changed` call that lists this name.
 * @property {(...write: Parameters<typeof refusedWrite>) => void} undone
 * @property {(ticket: number, error: CacheError) => void} refused Follows one `undone` call for each of its writes.
 * @property {(name: string) => void} presence
 * @property {(site: number) => void} moved
 * @property {() => void} rewound
 * @property {(name: string, update: Uint8Array) => void} edited
 * @property {(name: string) => void} discarded
 * @property {(name: string, updates: Uint8Array[]) => void} lost
 * @property {(call: number, value: string) => void} answered
 * @property {(call: number, error: CacheError) => void} failed
 * @property {(unsent: number, undurable: number, saved: number, durable: number, isSaved: boolean) => void} progress
 * @property {(
 *   site: number | undefined, offline: boolean, disk?: string, problemSite?: number, problem?: string
 * ) => void} health
 *
 * @typedef {object} Owner Receives the events. The first five are called while the core is borrowed.
 * @property {(names: string) => void} [changed] `names` is a JSON array.
 * @property {(name: string, keys: string) => void} [keys] `keys` is a flat JSON array of pairs: `Changed` field, key.
 * @property {(name: string) => void} [presence]
 * @property {(name: string, update: Uint8Array) => void} [edited] The bytes are valid only during the call.
 * @property {(name: string) => void} [discarded]
 * @property {() => void} [deliver] Called after each round of outputs.
 * @property {() => boolean} [hasEdits] Whether any text has uncommitted edits.
 * @property {() => Edit[]} [uncommitted] Those edits.
 * @property {Emit} emit
 *
 * @typedef {[name: string, update: Uint8Array]} Edit
 *
 * @typedef {{ isDone: () => boolean, resolve: () => void, reject: (error: unknown) => void }} Waiter
 *
 * @typedef {<K extends keyof Events>(type: K, detail: Events[K]) => void} Emit
 */

const MAX_TIMEOUT_MS = 2 ** 31 - 1;
/** Sites send a frame every second, and followers wait longer than this before they take over. */
const MAX_PAUSE_MS = 2500;

export const now = () => performance.now();

/** @param {Set<Waiter>} waiters */
function settle(waiters) {
  for (const waiter of waiters) {
    try {
      if (!waiter.isDone()) continue;
      waiter.resolve();
    } catch (error) {
      waiter.reject(error);
    }
    waiters.delete(waiter);
  }
}

export class Driver {
  #core;
  #disk;
  #owner;
  #hasDisk;
  /** @type {Tabs | undefined} Set for a disk in the browser. */
  tabs;
  /** Whether the core's own state is on the disk, regardless of other tabs. */
  isSaved = true;
  /** @type {string | undefined} */
  #lastSite;
  /** @type {string | undefined} */
  #stallReason;
  sockets;
  #outputs;
  /** @type {"open" | "closing" | "closed"} */
  #phase = "open";
  #flushedAt = 0;
  #isScheduled = false;
  #isSaving = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #timerDeadline = Infinity;
  /** @type {(() => void)[]} */
  #events = [];
  /** @type {Set<Waiter>} */
  #waiters = new Set();
  /** @type {Set<Waiter>} There may be very many, so they are checked only when tickets have changed. */
  #commitWaiters = new Set();
  #haveTicketsChanged = false;
  /** @type {Map<number, { resolve: (value: Json) => void, reject: (error: unknown) => void }>} */
  #calls = new Map();
  /** @type {Map<number, CacheError>} By ticket. */
  #refusals = new Map();
  #tickets = { saved: 0, durable: 0 };
  /** @type {Status} */
  #status = {
    site: null,
    offline: false,
    unsent: 0,
    undurable: 0,
    saved: true,
    diskProblem: null,
    siteProblem: null,
    closed: false,
  };
  #emittedStatus = { ...this.#status };

  /**
   * @param {Core} core
   * @param {Network} network
   * @param {Pick<Disk, "save"> | undefined} disk
   * @param {Owner} owner
   */
  constructor(core, network, disk, owner) {
    this.#core = core;
    this.#disk = disk;
    this.#hasDisk = disk !== undefined;
    this.#owner = owner;
    this.sockets = new Sockets(network, {
      awaitsToken: (connection) => this.ifOpen(() => core.awaitToken(now(), connection)),
      opened: (connection, token) => this.ifOpen(() => core.opened(now(), connection, token)),
      frame: (connection, frame) => {
        // Another tab may have taken over during a pause, and sent this one's queue. Only a welcome reports that.
        if (this.tabs?.hasFollowers && now() - this.#flushedAt > MAX_PAUSE_MS) this.reconnect();
        else this.ifOpen(() => this.withUncommitted(() => core.frame(now(), connection, frame)));
      },
      closed: (connection, reason) => this.ifOpen(() => core.closed(now(), connection, reason)),
    });
    this.#outputs = this.#makeOutputs(network.sites);
    this.schedule();
  }

  /**
   * @param {readonly string[]} sites
   * @returns {Outputs}
   */
  #makeOutputs(sites) {
    const owner = this.#owner;
    const status = this.#status;
    /** @type {Emit} */
    const emit = (type, detail) => void this.#events.push(() => owner.emit(type, detail));
    /** @param {number} call */
    const takeCall = (call) => {
      const caller = this.#calls.get(call);
      this.#calls.delete(call);
      return caller;
    };
    /** @type {RefusedWrite[]} */
    const undone = [];
    return {
      dial: (connection, site) => this.sockets.dial(connection, site),
      send: (connection, frame) => this.sockets.send(connection, frame),
      close: (connection) => this.sockets.close(connection, this.isOpen && !this.tabs?.isFollowing),
      save: (bytes, isWhole) => void this.#save(bytes, isWhole),
      changed: (names) => owner.changed?.(names),
      keys: (name, keys) => owner.keys?.(name, keys),
      presence: (name) => {
        owner.presence?.(name);
        this.tabs?.onPresenceChanged();
      },
      moved: (site) => this.moveTo(sites[site] ?? ""),
      rewound: () => emit("rewound", null),
      edited: (name, update) => owner.edited?.(name, update),
      discarded: (name) => owner.discarded?.(name),
      lost: (name, updates) => emit("lost", { name, updates }),
      undone: (...write) => void undone.push(refusedWrite(...write)),
      refused: (ticket, error) => {
        const writes = undone.splice(0);
        error.writes = writes;
        emit("refused", { names: [...new Set(writes.map((write) => write.name))], error, writes });
        this.#refusals.set(ticket, error);
        this.#haveTicketsChanged = true;
      },
      answered: (call, value) => takeCall(call)?.resolve(JSON.parse(value)),
      failed: (call, error) => takeCall(call)?.reject(error),
      progress: (unsent, undurable, saved, durable, isSaved) => {
        const leader = this.tabs?.leaderStatus;
        this.isSaved = isSaved;
        status.unsent = leader ? Math.max(undurable - (leader.undurable - leader.unsent), 0) : unsent;
        status.undurable = undurable;
        status.saved = isSaved && leader?.saved !== false && !owner.hasEdits?.();
        const hasSavedChanged = this.#hasDisk && saved !== this.#tickets.saved;
        this.#haveTicketsChanged ||= hasSavedChanged || durable !== this.#tickets.durable;
        this.#tickets = { saved, durable };
      },
      health: (site, offline, diskProblem, problemSite, problem) => {
        status.site = site === undefined ? null : (sites[site] ?? null);
        status.offline = offline;
        status.diskProblem = diskProblem ?? null;
        status.siteProblem = problemSite === undefined ? null : `${sites[problemSite]}: ${problem}`;
      },
    };
  }

  /** Updates the status. A follower reports the connection and the disk of its leader. */
  #updateStatus() {
    this.#core.report(this.#outputs);
    const leader = this.tabs?.leaderStatus;
    if (!leader) return;
    this.#status.diskProblem = this.tabs?.problem ?? leader.diskProblem;
    if (this.#core.isLocked()) {
      this.#status.offline = true;
      return;
    }
    this.#status.site = leader.site;
    this.#status.offline = leader.offline;
    this.#status.siteProblem = leader.siteProblem;
  }

  /** @param {string} site */
  moveTo(site) {
    if (site !== this.#lastSite) this.#events.push(() => this.#owner.emit("moved", { site }));
    this.#lastSite = site;
  }

  /**
   * Called when a tab gains or loses leadership. The outcome of a save in flight is ignored.
   *
   * @param {Pick<Disk, "save"> | undefined} disk
   */
  setDisk(disk) {
    this.#disk = disk;
    this.#isSaving = false;
    this.schedule();
  }

  get isClosed() {
    return this.#phase === "closed";
  }

  get isOpen() {
    return this.#phase === "open";
  }

  /** Throws unless the cache is open. A caller that changes the core must call `schedule`. */
  get core() {
    if (this.#phase !== "open") throw closed();
    return this.#core;
  }

  /** @param {(core: Core) => void} change */
  ifOpen(change) {
    if (this.#phase !== "open") return;
    change(this.#core);
    this.schedule();
  }

  /**
   * Runs a step that may bring the core a deletion, so that `lost` also covers the edits that are not committed yet.
   * Committing them first would send a transaction for each frame received.
   *
   * @template T
   * @param {() => T} step
   */
  withUncommitted(step, edits = this.#owner.uncommitted?.() ?? []) {
    if (edits.length === 0) return step();
    try {
      for (const [name, update] of edits) this.#core.addUncommitted(name, update);
      return step();
    } finally {
      this.#core.clearUncommitted();
    }
  }

  schedule() {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    void Promise.resolve().then(this.#flush);
  }

  /** Executes the outputs so far. Saving, sending and delivering are left to the round that is scheduled. */
  drain() {
    this.#core.drain(this.#outputs);
  }

  #flush = () => {
    this.#isScheduled = false;
    if (this.#phase === "closed") return;
    this.#flushedAt = now();
    const deadline = this.#core.drive(now(), this.#outputs);
    if (this.#phase === "open") this.#owner.deliver?.();
    this.#wakeAt(deadline);
    this.#updateStatus();
    this.tabs?.afterOutputs();
    this.#stallReason = this.tabs?.problem ?? (this.#status.diskProblem === null ? undefined : this.#core.stall());
    this.#haveTicketsChanged ||= this.#stallReason !== undefined;
    this.#notify();
  };

  #notify() {
    for (const emit of this.#events.splice(0)) emit();
    settle(this.#waiters);
    if (this.#haveTicketsChanged) settle(this.#commitWaiters);
    this.#haveTicketsChanged = false;
    const keys = /** @type {(keyof Status)[]} */ (Object.keys(this.#status));
    if (keys.some((key) => this.#status[key] !== this.#emittedStatus[key])) {
      this.#emittedStatus = { ...this.#status };
      this.#owner.emit("status", { ...this.#status });
    }
  }

  /**
   * Each frame postpones the deadline, so a timer that is too early is left to run.
   *
   * @param {number} deadline
   */
  #wakeAt(deadline) {
    if (deadline >= this.#timerDeadline) return;
    clearTimeout(this.#timer);
    this.#timerDeadline = deadline;
    const wake = () => {
      this.#timerDeadline = Infinity;
      this.schedule();
    };
    this.#timer = setTimeout(wake, Math.min(Math.max(Math.ceil(deadline - now()), 0), MAX_TIMEOUT_MS));
  }

  /**
   * @param {Uint8Array} bytes
   * @param {boolean} isWhole
   */
  async #save(bytes, isWhole) {
    this.#isSaving = true;
    const disk = this.#disk;
    let problem;
    // The status is updated right after the outputs.
    const undurable = Promise.resolve().then(() => this.#status.undurable);
    try {
      const stored = await (isLarge(bytes) ? pack(bytes) : bytes);
      const count = await undurable;
      if (disk === this.#disk) await disk?.save(stored, isWhole, count);
    } catch (error) {
      problem = messageOf(error);
    }
    if (disk !== this.#disk) return;
    this.#isSaving = false;
    if (this.#phase === "closed") return;
    this.#core.saved(now(), problem);
    this.schedule();
  }

  /** @returns {Status} */
  get status() {
    if (this.#phase !== "closed") this.#updateStatus();
    return { ...this.#status };
  }

  /**
   * Resolves once `isDone` returns true, and rejects if it throws. It is checked after each round of outputs.
   *
   * @param {() => boolean} isDone
   * @returns {Promise<void>}
   */
  async until(isDone, waiters = this.#waiters) {
    if (isDone()) return;
    if (this.#phase === "closed") throw closed();
    await new Promise((resolve, reject) => waiters.add({ isDone, resolve: () => resolve(undefined), reject }));
  }

  /** @param {number} ticket */
  saved(ticket) {
    return this.until(() => !this.#hasDisk || this.#isSavedOrDurable(ticket), this.#commitWaiters);
  }

  /**
   * Whether a transaction is saved or durable. Throws while it can become neither.
   *
   * @param {number} ticket
   */
  #isSavedOrDurable(ticket) {
    if (ticket <= Math.max(this.#tickets.saved, this.#tickets.durable)) return true;
    if (this.#stallReason !== undefined) throw new CacheError("disk", this.#stallReason);
    return false;
  }

  /** @param {number} ticket */
  durable(ticket) {
    return this.until(() => {
      const refusal = this.#refusals.get(ticket);
      if (refusal) throw refusal;
      return this.#isSavedOrDurable(ticket) && ticket <= this.#tickets.durable;
    }, this.#commitWaiters);
  }

  /**
   * @param {string} procedure
   * @param {string} input
   * @returns {Promise<Json>}
   */
  call(procedure, input) {
    const call = this.core.call(procedure, input);
    this.schedule();
    return new Promise((resolve, reject) => this.#calls.set(call, { resolve, reject }));
  }

  diskLost() {
    this.ifOpen((core) => core.diskLost(now()));
  }

  reconnect() {
    this.ifOpen((core) => core.reconnect(now()));
  }

  /** @param {boolean} isOff */
  setOff(isOff) {
    if (this.sockets.isOff === isOff) return;
    this.sockets.isOff = isOff;
    this.reconnect();
  }

  /** Stops accepting input, and saves and sends the pending changes. Must be called only once. */
  async close() {
    this.#phase = "closing";
    this.#status.closed = true;
    this.schedule();
    await Promise.resolve();
    const hasFailed = () =>
      this.tabs?.isFollowing ? this.#stallReason !== undefined : this.#status.diskProblem !== null;
    await this.until(() => !this.#isSaving && (this.isSaved || hasFailed()));
    this.#phase = "closed";
    clearTimeout(this.#timer);
    this.sockets.closeAll();
    this.#core.free();
    this.#status.site = null;
    this.#notify();
    for (const { reject } of [...this.#waiters, ...this.#commitWaiters]) reject(closed());
    const message = "the cache was closed during a call, which may still run: check the objects that it writes";
    for (const { reject } of this.#calls.values()) reject(new CacheError("closed", message));
    this.#waiters.clear();
    this.#commitWaiters.clear();
    this.#calls.clear();
    if (!this.isSaved) {
      throw new CacheError("disk", `the cache closed without saving its last changes: ${this.#status.diskProblem}`);
    }
  }
}
