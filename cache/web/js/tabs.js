// Makes the tabs and workers that share a part one cache. The holder of a Web Lock leads: it has the disk and the
// connection. The others follow it over a BroadcastChannel; `cache/core/src/client/tabs.rs` has that protocol.
//
// The lock passes on when the leader closes or its token is rejected. A follower steals it if the leader is silent, or
// to present its own token.

import { now } from "./driver.js";
import { messageOf } from "./error.js";
import { Guests } from "./guests.js";
import { Leftovers } from "./leftovers.js";
import { savesOf } from "./module.js";
import { unpack } from "./packing.js";
import { identityOf } from "./sockets.js";

/** @import { Core } from "../dist/core.js" */
/** @import { Status } from "./api.js" */
/** @import { Driver, Emit } from "./driver.js" */
/** @import { PresenceView, Request, RequestChange } from "./guests.js" */
/** @import { Settings } from "./index.js" */
/** @import { Part } from "./parts.js" */

/**
 * @typedef {Status & { isOff: boolean, identity: string | undefined }} LeaderStatus
 *
 * @typedef {object} FromLeader
 * @property {"notes" | "snapshot"} type
 * @property {number} term Higher for each new leader.
 * @property {Uint8Array} bytes
 * @property {Uint8Array | undefined} authors Only with a snapshot.
 * @property {LeaderStatus} status
 * @property {ReturnType<Guests["takeViews"]>} views
 *
 * @typedef {{ type: "offer" | "ping", term: number, tab: string, bytes: Uint8Array, changes: RequestChange[] }} FromFollower
 * @typedef {FromLeader | FromFollower | { type: "alive" } | { type: "connect" }} Message
 */

/** Milliseconds between pings. Time is counted in ticks, so that a tab's own freeze is not the leader's silence. */
const TICK = 1000;
/** The ticks of silence before a takeover. They double with each, since loading a large disk is silent too. */
const MIN_PATIENCE = 3;
const MAX_PATIENCE = 60;
const OFF = "off";

export class Tabs {
  #id = crypto.randomUUID();
  #core;
  #driver;
  #part;
  #settings;
  #emit;
  #onPeers;
  #channel;
  #timer;
  #closing = new AbortController();
  /** Aborted to release the leader's lock, or to withdraw the request for it. */
  #candidacy = new AbortController();
  #hasLock = false;
  #hasHeardOthers = false;
  /** The term of the leader whose snapshot this tab has; 0 for none. */
  #term = 0;
  #silentTicks = 0;
  #patience = MIN_PATIENCE;
  /** @type {Map<string, Request>} */
  #requests = new Map();
  /** @type {RequestChange[]} */
  #changes = [];
  #isTokenChecked = false;
  /** @type {Leadership | undefined} */
  #leadership;
  /** The ticks for which this tab keeps leading with a rejected token. */
  #tolerance = 1;
  /** @type {{ resolve: () => void, reject: (error: unknown) => void } | undefined} */
  #opening;
  /** @type {Promise<unknown>} */
  #leftoversStopped = Promise.resolve();
  /** @type {LeaderStatus | undefined} While this tab follows. */
  leaderStatus;
  /** @type {Map<string, PresenceView>} While this tab follows. */
  views = new Map();
  /** @type {string | undefined} Why this tab could not take over the disk. */
  problem;

  /**
   * @typedef {object} Leadership
   * @property {Guests} guests
   * @property {Leftovers} leftovers
   * @property {boolean} isShared Whether there are or were followers.
   * @property {number} offTicks For so long a predecessor's `disconnect` holds, until the followers repeat theirs.
   * @property {number} rejectedTicks
   * @property {string} postedStatus
   */

  /**
   * @param {Core} core
   * @param {Driver} driver
   * @param {Part} part
   * @param {Settings} settings
   * @param {Emit} emit
   * @param {(name: string) => void} onPeers
   */
  constructor(core, driver, part, settings, emit, onPeers) {
    this.#core = core;
    this.#driver = driver;
    this.#part = part;
    this.#settings = settings;
    this.#emit = emit;
    this.#onPeers = onPeers;
    core.follow();
    this.#channel = new BroadcastChannel(`${part.name}/tabs`);
    this.#channel.addEventListener("message", ({ data }) => this.#receive(data));
    this.#timer = setInterval(() => this.#tick(), TICK);
  }

  /**
   * Resolves once the core has the disk's or the leader's state.
   *
   * @returns {Promise<void>}
   */
  start() {
    return new Promise((resolve, reject) => {
      this.#opening = { resolve, reject };
      // The leader waits for this lock to learn that the tab has ended.
      const announce = () => {
        this.#elect(false);
        this.#postToLeader("ping");
        return aborted(this.#closing.signal);
      };
      navigator.locks.request(`${this.#part.name}/${this.#id}`, announce).catch(reject);
    });
  }

  /** Whether this tab leads and has sent a snapshot. An offer may be in flight before its sender is known. */
  get hasFollowers() {
    return Boolean(this.#leadership?.isShared);
  }

  get isFollowing() {
    return !this.#leadership;
  }

  /** @param {Message} message */
  #post(message) {
    // oxlint-disable-next-line unicorn/require-post-message-target-origin -- a channel has none
    if (!this.#closing.signal.aborted) this.#channel.postMessage(message);
  }

  /**
   * Stops leading, and requests the lock.
   *
   * @param {boolean} steal
   */
  #elect(steal) {
    this.#resign();
    if (this.#closing.signal.aborted) return;
    this.#candidacy = new AbortController();
    const { signal } = this.#candidacy;
    const lead = () => {
      if (!signal.aborted) this.#lead(signal).catch((error) => this.#onLeadFailed(error, signal));
      return aborted(signal);
    };
    navigator.locks.request(`${this.#part.name}/leader`, steal ? { steal } : { signal }, lead).catch((error) => {
      if (signal.aborted) return;
      if (error?.name === "AbortError") this.#elect(false);
      else this.#onLeadFailed(error, signal);
    });
  }

  #resign() {
    const leadership = this.#leadership;
    this.#candidacy.abort();
    this.#hasLock = false;
    this.#silentTicks = 0;
    if (!leadership) return;
    this.#leadership = undefined;
    this.#leftoversStopped = leadership.leftovers.stop();
    if (this.#driver.isClosed) return;
    leadership.guests.clear();
    this.leaderStatus = { ...this.#driver.status, site: null, isOff: this.#driver.sockets.isOff, identity: undefined };
    this.#core.follow();
    this.#driver.setDisk(undefined);
  }

  /**
   * @param {unknown} error
   * @param {AbortSignal} signal
   */
  #onLeadFailed(error, signal) {
    if (signal.aborted) return;
    this.#opening?.reject(error);
    this.problem = messageOf(error);
    // Unless another tab succeeds, the silence leads to the next attempt.
    this.#resign();
    this.#driver.schedule();
  }

  /** @param {AbortSignal} signal */
  async #lead(signal) {
    const [core, driver, part] = [this.#core, this.#driver, this.#part];
    const { database } = part;
    this.#hasLock = true;
    this.#post({ type: "alive" });
    const hasWriters = await part.isShared();
    if (signal.aborted) return;
    await part.fence(hasWriters);
    const saves = await unpack(await part.load());
    if (hasWriters) await this.#receivePending();
    const abandoned = await Leftovers.read(database);
    try {
      if (signal.aborted || driver.isClosed) throw new Error("another tab leads");
      if (database.isClosed) throw new Error("it was deleted");
      driver.withUncommitted(() => core.lead(now(), savesOf(saves)));
    } catch (error) {
      await Promise.all(abandoned.map((leftover) => leftover.part.release()));
      throw error;
    }

    const leftovers = new Leftovers(database, this.#settings, driver, this.#emit);
    const offTicks = this.leaderStatus?.isOff ? 2 : 0;
    const isShared = hasWriters || this.#hasHeardOthers;
    this.#leadership = { guests: new Guests(core), leftovers, isShared, offTicks, rejectedTicks: 0, postedStatus: "" };
    this.#term = Math.max(this.#term + 1, Date.now());
    this.#isTokenChecked = false;
    this.leaderStatus = this.problem = undefined;
    this.#clearViews();
    driver.setDisk({ save: (...save) => this.#save(save, signal) });
    part.undurable = this.#opening ? driver.status.undurable : Infinity;
    this.#updateOff();
    leftovers.collect(abandoned);
    if (isShared) this.#postToFollowers("snapshot", core.snapshot());
    this.#onOpened();
  }

  /** Resolves once all messages that were posted before this call have been received. */
  async #receivePending() {
    const sender = new BroadcastChannel(this.#channel.name);
    const received = new AbortController();
    const onMessage = (/** @type {MessageEvent} */ { data }) => data.from === this.#id && received.abort();
    this.#channel.addEventListener("message", onMessage, { signal: received.signal });
    // oxlint-disable-next-line unicorn/require-post-message-target-origin -- a channel has none
    sender.postMessage({ type: "alive", from: this.#id });
    await aborted(received.signal);
    sender.close();
  }

  /**
   * @param {Parameters<Part["save"]>} save
   * @param {AbortSignal} signal
   */
  async #save(save, signal) {
    try {
      await this.#part.save(...save);
    } catch (error) {
      const isFenced = error instanceof Error && error.name === "ConstraintError";
      if (isFenced && !signal.aborted) this.#elect(false);
      throw error;
    }
  }

  #onOpened() {
    this.#opening?.resolve();
    this.#opening = undefined;
  }

  #tick() {
    const leadership = this.#leadership;
    if (this.#driver.isClosed) return;
    if (leadership) return this.#tickAsLeader(leadership);
    if (this.#hasLock) return;
    if (this.#silentTicks === 0) this.#patience = Math.max(this.#patience - 1, MIN_PATIENCE);
    if (this.#silentTicks++ < this.#patience) return this.#postToLeader("ping");
    this.#patience = Math.min(2 * this.#patience, MAX_PATIENCE);
    this.#elect(true);
  }

  /** @param {Leadership} leadership */
  #tickAsLeader(leadership) {
    if (leadership.offTicks > 0) leadership.offTicks -= 1;
    this.#updateOff();
    const { site, offline } = this.#driver.status;
    if (site !== null) this.#tolerance = 1;
    const isRejected = this.#core.isLocked() || (offline && this.#driver.sockets.wasRejected);
    leadership.rejectedTicks = isRejected ? leadership.rejectedTicks + 1 : 0;
    if (leadership.guests.size === 0 || leadership.rejectedTicks < this.#tolerance) return;
    this.#tolerance = Math.min(2 * this.#tolerance, MAX_PATIENCE);
    this.#elect(false);
  }

  /** @param {Message} message */
  #receive(message) {
    if (this.#driver.isClosed) return;
    if (message.type === "alive") this.#silentTicks = 0;
    else if (message.type === "connect") this.#onConnect();
    else if ("tab" in message) this.#onFollowerMessage(message);
    else this.#onLeaderMessage(message);
  }

  /** @param {FromFollower} message */
  #onFollowerMessage({ type, term, tab, bytes, changes }) {
    const leadership = this.#leadership;
    if (type === "ping" && this.#hasLock) this.#post({ type: "alive" });
    this.#hasHeardOthers = true;
    // Offers could delay a closing leader for ever. The follower repeats them to the next.
    if (!leadership || !this.#driver.isOpen) return;
    // That follower ignores this leader, as after the clock was set back.
    if (term > this.#term) return this.#elect(false);
    if (term === this.#term) {
      if (leadership.guests.add(tab)) this.#watch(tab, leadership);
      for (const change of changes) {
        leadership.guests.apply(tab, change);
        // Even a brief `disconnect` must reconnect, since its tab waits for a new status.
        this.#updateOff();
      }
      this.#driver.withUncommitted(() => this.#core.onTabMessage(now(), bytes));
      if (changes.length > 0) this.#core.shrink(now());
    } else if (type === "ping") {
      this.afterOutputs();
      leadership.isShared = true;
      this.#postToFollowers("snapshot", this.#core.snapshot());
    }
    // Also for a ping, since the timers of a hidden leader are slow.
    this.#driver.schedule();
  }

  /**
   * @param {string} tab
   * @param {Leadership} leadership
   */
  #watch(tab, leadership) {
    const remove = () => {
      if (this.#leadership !== leadership || this.#driver.isClosed) return;
      leadership.guests.remove(tab);
      this.#updateOff();
      this.#driver.schedule();
    };
    // It rejects when this tab resigns.
    navigator.locks.request(`${this.#part.name}/${tab}`, { signal: this.#candidacy.signal }, remove).catch(() => {});
  }

  /** @param {FromLeader} message */
  #onLeaderMessage({ type, term, bytes, authors, status, views }) {
    const isSnapshot = type === "snapshot";
    if (isSnapshot ? term <= this.#term : term !== this.#term) return;
    if (isSnapshot) {
      if (this.#leadership) this.#elect(false);
      this.#term = term;
      this.#changes = [...this.#requests];
      this.problem = undefined;
      this.#clearViews();
    }
    this.#silentTicks = 0;
    this.#driver.withUncommitted(() => this.#core.onTabMessage(now(), bytes));
    if (authors) this.#core.onTabMessage(now(), authors);
    if (status.site !== null && status.site !== this.leaderStatus?.site) this.#driver.moveTo(status.site);
    this.leaderStatus = status;
    for (const [tab, key, view] of views) {
      const request = this.#requests.get(key);
      if (tab !== this.#id || !request || !("name" in request)) continue;
      this.views.set(key, view);
      this.#onPeers(request.name);
    }
    if (status.site !== null && !this.#isTokenChecked) void this.#checkToken(status.identity);
    if (isSnapshot) this.#postToLeader("offer");
    this.#driver.schedule();
    this.#onOpened();
  }

  /**
   * Only a site can identify a token's user, so a tab whose token differs from the leader's takes over once.
   *
   * @param {string | undefined} identity
   */
  async #checkToken(identity) {
    this.#isTokenChecked = true;
    try {
      const own = identityOf((await this.#settings.token()).trim());
      if (own !== identity && !this.#hasLock) this.#elect(true);
    } catch {
      // The status reports the token's failure when this tab leads.
    }
  }

  #clearViews() {
    this.views.clear();
    for (const request of this.#requests.values()) if ("name" in request) this.#onPeers(request.name);
  }

  /**
   * @param {FromFollower["type"]} type
   * @param {Uint8Array} bytes
   */
  #postToLeader(type, bytes = new Uint8Array()) {
    this.#post({ type, term: this.#term, tab: this.#id, bytes, changes: this.#changes.splice(0) });
  }

  /**
   * @param {FromLeader["type"]} type
   * @param {Uint8Array} bytes
   */
  #postToFollowers(type, bytes) {
    const leadership = this.#leadership;
    if (!leadership?.isShared) return;
    const { isOff, identity } = this.#driver.sockets;
    const status = { ...this.#driver.status, isOff, identity };
    const json = JSON.stringify(status);
    const views = leadership.guests.takeViews();
    if (bytes.length === 0 && views.length === 0 && json === leadership.postedStatus) return;
    leadership.postedStatus = json;
    const authors = type === "snapshot" ? this.#core.authorsMessage() : undefined;
    this.#post({ type, term: this.#term, bytes, authors, status, views });
  }

  /** Posts what the core has for other tabs. */
  afterOutputs() {
    const bytes = this.#core.tabMessage();
    if (this.#leadership) {
      this.#isTokenChecked ||= this.#driver.sockets.identity !== undefined;
      this.#postToFollowers("notes", bytes);
    } else if (bytes.length > 0 || this.#changes.length > 0) {
      this.#postToLeader("offer", bytes);
    }
  }

  onPresenceChanged() {
    if (this.#leadership) this.#leadership.guests.arePeersStale = true;
  }

  /**
   * Asks the current and all later leaders for something, until the key is given no request.
   *
   * @param {string} key
   * @param {Request} [request]
   */
  request(key, request) {
    if (request) this.#requests.set(key, request);
    else if (!this.#requests.delete(key)) return;
    if (!request) this.views.delete(key);
    if (!this.#leadership) this.#changes.push([key, request]);
    this.#driver.schedule();
  }

  #updateOff() {
    const leadership = this.#leadership;
    if (!leadership) return;
    const isOff = this.#requests.has(OFF) || leadership.guests.disconnected.size > 0 || leadership.offTicks > 0;
    if (isOff && !this.#driver.sockets.isOff) leadership.leftovers.pause();
    this.#driver.setOff(isOff);
  }

  disconnect() {
    this.request(OFF, { isOff: true });
    this.#updateOff();
    if (this.#leadership) return;
    // So that calls wait for the leader to confirm that it is offline.
    this.#driver.reconnect();
    if (this.leaderStatus) this.leaderStatus = { ...this.leaderStatus, site: null };
  }

  connect() {
    this.#post({ type: "connect" });
    this.#onConnect();
  }

  #onConnect() {
    this.request(OFF);
    if (this.leaderStatus) this.leaderStatus.isOff = false;
    if (!this.#leadership) return;
    this.#leadership.guests.disconnected.clear();
    this.#leadership.offTicks = 0;
    this.#updateOff();
  }

  /** Reconnects with this tab's token. */
  reconnect() {
    this.#driver.reconnect();
    this.#leadership?.leftovers.pause();
    if (this.leaderStatus) this.leaderStatus = { ...this.leaderStatus, site: null, offline: false };
    if (!this.#hasLock) this.#elect(true);
  }

  /** To be called once the driver is closed. */
  async close() {
    this.#closing.abort();
    this.#resign();
    clearInterval(this.#timer);
    this.#channel.close();
    this.#opening?.reject(new Error("it was deleted"));
    await this.#leftoversStopped;
    await this.#part.release();
  }
}

/** @param {AbortSignal} signal */
function aborted(signal) {
  return signal.aborted || new Promise((resolve) => signal.addEventListener("abort", resolve));
}
