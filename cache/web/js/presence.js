// The presences of `cache.presence`. The core stores their states, and restores them at each connection.

import { now } from "./driver.js";
import { CacheError, invalid } from "./error.js";

/** @import { Peer, Presence } from "./api.js" */
/** @import { Driver, Emit } from "./driver.js" */
/** @import { Encode } from "./values.js" */

/**
 * @typedef {object} Member
 * @property {string} name
 * @property {number} id
 * @property {Set<(peers: Peer[]) => void>} listeners
 * @property {string} json The peers as the core last serialized them.
 * @property {Peer[]} peers The same array as long as `json` is the same.
 * @property {Peer[] | undefined} reported The peers that were last passed to the listeners.
 * @property {CacheError | undefined} problem The last error that was emitted.
 */

/** @param {number} id */
const keyOf = (id) => `presence ${id}`;

export class Presences {
  #driver;
  #emit;
  #encode;
  /** @type {Set<Member>} */
  #members = new Set();
  /** @type {Set<string>} */
  #changed = new Set();

  /**
   * @param {Driver} driver
   * @param {Emit} emit
   * @param {Encode} encode
   */
  constructor(driver, emit, encode) {
    this.#driver = driver;
    this.#emit = emit;
    this.#encode = encode;
  }

  /**
   * @param {string} name
   * @returns {Presence}
   */
  join(name) {
    const driver = this.#driver;
    const id = driver.core.join(name);
    /** @type {Member} */
    const member = { name, id, listeners: new Set(), json: "[]", peers: [], reported: undefined, problem: undefined };
    this.#members.add(member);
    member.reported = this.#read(member);
    driver.tabs?.request(keyOf(id), { name });
    if (driver.core.isLocked()) this.changed(name);
    driver.schedule();
    return {
      get error() {
        return member.problem;
      },
      set: (state) => {
        const json = state === null ? undefined : this.#encode(state);
        driver.core.setPresence(id, json);
        driver.tabs?.request(keyOf(id), { name, state: json });
        driver.schedule();
      },
      get: () => this.#read(member),
      subscribe: (listener) => {
        if (typeof listener !== "function") throw invalid("subscribe expects a listener: pass peers => ...");
        member.listeners.add(listener);
        return () => void member.listeners.delete(listener);
      },
      leave: () => {
        driver.tabs?.request(keyOf(id));
        if (this.#members.delete(member)) driver.ifOpen((core) => core.leave(now(), id));
      },
    };
  }

  /** @param {Member} member */
  #read(member) {
    const fromLeader = this.#driver.tabs?.views.get(keyOf(member.id))?.peers;
    const isShown = this.#driver.isOpen && !this.#driver.core.isLocked();
    const json = isShown ? (fromLeader ?? this.#driver.core.peers(member.id)) : "[]";
    if (json !== member.json) {
      const flat = JSON.parse(json);
      member.json = json;
      member.peers = [];
      for (let index = 0; index < flat.length; index += 3) {
        member.peers.push({ id: flat[index], who: flat[index + 1], state: flat[index + 2] });
      }
    }
    return member.peers;
  }

  /** @param {string} name */
  changed(name) {
    this.#changed.add(name);
  }

  changedAll() {
    for (const member of this.#members) this.changed(member.name);
  }

  deliver() {
    if (this.#changed.size === 0) return;
    const changed = this.#changed;
    this.#changed = new Set();
    for (const member of this.#members) {
      if (changed.has(member.name) && this.#driver.isOpen) this.#report(member);
    }
  }

  /** @param {Member} member */
  #problemOf(member) {
    if (this.#driver.core.isLocked()) {
      const advice = "give each user a cache and a disk";
      return new CacheError("denied", `no right to '${member.name}' with another user's token: ${advice}`);
    }
    const fromLeader = this.#driver.tabs?.views.get(keyOf(member.id))?.problem;
    return fromLeader ? new CacheError(...fromLeader) : this.#driver.core.presenceProblem(member.id);
  }

  /** @param {Member} member */
  #report(member) {
    const problem = this.#problemOf(member);
    const isSameProblem = problem?.message === member.problem?.message;
    member.problem = problem;
    if (problem && !isSameProblem) this.#emit("error", problem);
    const peers = this.#read(member);
    if (peers === member.reported && isSameProblem) return;
    member.reported = peers;
    for (const listener of member.listeners) {
      try {
        listener(peers);
      } catch (error) {
        this.#emit("error", error);
      }
    }
  }
}
