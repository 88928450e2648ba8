// Carries a Yjs awareness in a presence whose state is `{ yjsClient, state }`. The caller supplies the class, so that
// `react.js` can be bundled without `y-protocols`.

import { isObject, sanitize } from "./awareness-states.js";
import { CacheError, messageOf, report } from "./error.js";

/** @import { Awareness } from "y-protocols/awareness" */
/** @import { Doc } from "yjs" */
/** @import { Cache, Peer, Presence } from "./api.js" */
/** @import { CacheAwareness } from "./awareness.js" */

/** @typedef {{ clientID: number, who: string, json: string }} Remote */

/** Yjs generates only client ids below this. */
const FIRST_SPARE_ID = 2 ** 32;

/** Mirrors a presence's peers into an awareness's remote states. */
class RemoteStates {
  #awareness;
  /** @type {Map<number, Remote>} By peer id, which the site assigns and no user can forge. */
  #byPeer = new Map();
  #nextSpareId = FIRST_SPARE_ID;

  /** @param {Awareness} awareness */
  constructor(awareness) {
    this.#awareness = awareness;
  }

  /** @param {number} clientID */
  who(clientID) {
    return [...this.#byPeer.values()].find((remote) => remote.clientID === clientID)?.who;
  }

  /**
   * A peer gets the client id that it claims only if that is free, so it never replaces another's state.
   *
   * @param {unknown} claimed
   */
  #assignId(claimed) {
    const { clientID, states } = this.#awareness;
    const isValid = typeof claimed === "number" && claimed >>> 0 === claimed;
    return isValid && claimed !== clientID && !states.has(claimed) ? claimed : this.#nextSpareId++;
  }

  /** @param {Peer[]} peers */
  update(peers) {
    const { doc, meta, states } = this.#awareness;
    /** @type {Map<number, { who: string, claimed: unknown, state: Record<string, unknown> }>} */
    const present = new Map();
    for (const { id, who, state: sent } of peers) {
      if (!isObject(sent) || !("yjsClient" in sent) || !isObject(sent["state"])) continue;
      present.set(id, { who, claimed: sent["yjsClient"], state: sanitize(sent["state"], doc) });
    }

    /** @type {Set<number>} */
    const removed = new Set();
    for (const [id, remote] of this.#byPeer) {
      if (present.get(id)?.who === remote.who) continue;
      this.#byPeer.delete(id);
      states.delete(remote.clientID);
      meta.delete(remote.clientID);
      removed.add(remote.clientID);
    }

    const added = [];
    const updated = [];
    for (const [id, { who, claimed, state }] of present) {
      const known = this.#byPeer.get(id);
      const json = JSON.stringify(state);
      if (known?.json === json) continue;
      const clientID = known?.clientID ?? this.#assignId(claimed);
      this.#byPeer.set(id, { clientID, who, json });
      // A copy, since some editor bindings modify the states.
      states.set(clientID, JSON.parse(json));
      meta.set(clientID, { clock: (meta.get(clientID)?.clock ?? 0) + 1, lastUpdated: Date.now() });
      if (known || removed.delete(clientID)) updated.push(clientID);
      else added.push(clientID);
    }

    if (added.length + updated.length + removed.size === 0) return;
    const changes = { added, updated, removed: [...removed] };
    this.#awareness.emit("change", [changes, "remote"]);
    this.#awareness.emit("update", [changes, "remote"]);
  }
}

/**
 * Returns a function that sends the local state if it has changed. The cache limits the rate, and sends the newest.
 *
 * @param {Awareness} awareness
 * @param {Presence} presence
 * @param {(cause: unknown) => void} onFailure Called only for the first of consecutive failures.
 */
function createSender(awareness, presence, onFailure) {
  let sent = "null";
  let isFailing = false;
  return () => {
    try {
      const state = awareness.getLocalState();
      // Like y-protocols, this accepts class instances and `undefined`.
      const json = JSON.stringify(state && { yjsClient: awareness.clientID, state });
      if (json !== sent) presence.set(JSON.parse(json));
      sent = json;
      isFailing = false;
    } catch (cause) {
      // Throwing would disable the editor's plugin that has set the state.
      if (!isFailing) onFailure(cause);
      isFailing = true;
    }
  };
}

/**
 * @param {typeof Awareness} AwarenessClass
 * @param {Cache} cache
 * @param {string} name
 * @param {Doc} doc
 * @returns {CacheAwareness}
 */
export function bridge(AwarenessClass, cache, name, doc) {
  if (typeof doc?.clientID !== "number" || doc.isDestroyed) {
    throw new CacheError("invalid", `the awareness '${name}' needs an open document: pass the result of cache.text()`);
  }
  const presence = cache.presence(name);
  const awareness = new AwarenessClass(doc);
  // The site reports who has left, so states need neither renewal nor a timeout.
  // oxlint-disable-next-line no-underscore-dangle -- y-protocols has no other way to stop its timer
  clearInterval(awareness._checkInterval);

  const send = createSender(awareness, presence, (cause) => {
    if (cache.status.closed) return;
    const message = `the awareness state of '${name}' is not sent (${messageOf(cause)}): limit it to 8 KiB of JSON`;
    report(cache, new CacheError(cause instanceof CacheError ? cause.code : "invalid", message, { cause }));
  });
  const remotes = new RemoteStates(awareness);
  const unsubscribe = presence.subscribe((peers) => remotes.update(peers));
  awareness.on("update", send);
  awareness.on("destroy", () => {
    awareness.off("update", send);
    unsubscribe();
    presence.leave();
  });
  remotes.update(presence.get());
  send();
  return Object.assign(awareness, { who: (/** @type {number} */ clientID) => remotes.who(clientID) });
}
