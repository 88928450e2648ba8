// The leader tab's state for its followers: the scopes that they hold, their presences, and which are disconnected.

import { now } from "./driver.js";
import { CacheError, messageOf } from "./error.js";

/** @import { Core } from "../dist/core.js" */
/** @import { ErrorCode } from "./api.js" */

/**
 * @typedef {{ scope: string } | { name: string, state?: string | undefined } | { isOff: true }} Request
 * @typedef {[key: string, request: Request | undefined]} RequestChange Without a request, the key is withdrawn.
 * @typedef {{ peers: string, problem?: [ErrorCode, string] }} PresenceView
 * @typedef {{ tab: string, key: string, id: number, reported?: string }} GuestPresence
 */

export class Guests {
  #core;
  /** @type {Map<string, Map<string, Request>>} By tab and key. */
  #requests = new Map();
  /** @type {Map<string, GuestPresence>} */
  #presences = new Map();
  /** @type {Set<string>} The tabs that have called `disconnect`. */
  disconnected = new Set();
  /** @type {[tab: string, key: string, view: PresenceView][]} */
  #views = [];
  arePeersStale = false;

  /** @param {Core} core */
  constructor(core) {
    this.#core = core;
  }

  get size() {
    return this.#requests.size;
  }

  /**
   * Returns whether the tab is new.
   *
   * @param {string} tab
   */
  add(tab) {
    if (this.#requests.has(tab)) return false;
    this.#requests.set(tab, new Map());
    return true;
  }

  /**
   * @param {string} tab
   * @param {RequestChange} change
   */
  apply(tab, [key, request]) {
    const requests = this.#requests.get(tab);
    const known = requests?.get(key);
    const subject = request ?? known;
    if (!requests || !subject) return;
    if (request) requests.set(key, request);
    else requests.delete(key);
    if ("name" in subject) this.#setPresence(tab, key, request && subject);
    else if ("isOff" in subject) this.disconnected[request ? "add" : "delete"](tab);
    else if (!request) this.#core.release(subject.scope);
    else if (!known) this.#core.hold(now(), subject.scope);
  }

  /**
   * @param {string} tab
   * @param {string} key
   * @param {{ name: string, state?: string | undefined } | undefined} request
   */
  #setPresence(tab, key, request) {
    const known = this.#presences.get(tab + key);
    this.arePeersStale = true;
    try {
      if (request) {
        const presence = known ?? { tab, key, id: this.#core.join(request.name) };
        this.#presences.set(tab + key, presence);
        this.#core.setPresence(presence.id, request.state);
      } else if (known) {
        this.#presences.delete(tab + key);
        this.#core.leave(now(), known.id);
      }
    } catch (error) {
      const code = error instanceof CacheError ? error.code : "invalid";
      this.#views.push([tab, key, { peers: "[]", problem: [code, messageOf(error)] }]);
    }
  }

  /** Returns the presence views that have changed since the last call. */
  takeViews() {
    for (const presence of this.arePeersStale ? this.#presences.values() : []) {
      const problem = this.#core.presenceProblem(presence.id);
      const peers = this.#core.peers(presence.id);
      const reported = peers + problem?.message;
      if (reported === presence.reported) continue;
      presence.reported = reported;
      /** @type {PresenceView} */
      const view = problem ? { peers, problem: [problem.code, problem.message] } : { peers };
      this.#views.push([presence.tab, presence.key, view]);
    }
    this.arePeersStale = false;
    return this.#views.splice(0);
  }

  /** @param {string} tab */
  remove(tab) {
    for (const key of this.#requests.get(tab)?.keys() ?? []) this.apply(tab, [key, undefined]);
    this.#requests.delete(tab);
  }

  clear() {
    for (const tab of this.#requests.keys()) this.remove(tab);
  }
}
