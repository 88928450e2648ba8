// The subscriptions behind the hooks. A source publishes results from its start until it is stopped.

import { bridge } from "./awareness-bridge.js";
import { CacheError, closed, messageOf } from "./error.js";
import { TextProvider } from "./provider.js";

/** @import { Cache, JsonInput, Listener, Peer, Presence, Status } from "./api.js" */
/** @import { LiveText, Result } from "./react.js" */
/** @import { Reader } from "./react-readers.js" */

/**
 * @template T
 * @typedef {(cache: Cache, publish: (result: Result<T>) => void) => () => void} Source Returns its stop function.
 */

/** @typedef {{ state: JsonInput, send: (() => void) | undefined }} OwnPresence The source sets `send` while it runs. */

/** @type {Result<never>} */
export const LOADING = Object.freeze({ loading: true, value: undefined, error: undefined });

/**
 * @template T
 * @param {T} value
 * @returns {Result<T>}
 */
export const ready = (value) => ({ loading: false, value, error: undefined });

/**
 * @param {unknown} cause
 * @returns {Result<never>}
 */
export function failed(cause) {
  const error = cause instanceof Error ? cause : new Error(String(cause), { cause });
  return { loading: false, value: undefined, error };
}

/** @type {WeakMap<Cache, Set<() => void>>} */
const connectionListeners = new WeakMap();

/**
 * Calls a listener when the cache connects or closes. All hooks share one event listener, since each write changes the
 * status.
 *
 * @param {Cache} cache
 * @param {() => void} listener
 */
function onConnectOrClose(cache, listener) {
  const listeners = connectionListeners.get(cache) ?? new Set();
  if (!connectionListeners.has(cache)) {
    connectionListeners.set(cache, listeners);
    let site = cache.status.site;
    cache.addEventListener("status", ({ detail }) => {
      const hasConnected = detail.site !== null && detail.site !== site;
      site = detail.site;
      if (hasConnected || detail.closed) listeners.forEach((call) => call());
    });
  }
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

/**
 * @template T
 * @param {string} scope
 * @param {Reader<T>} read
 * @returns {Source<T>}
 */
export const viewSource = (scope, read) => (cache, publish) => {
  let isStopped = false;
  /** @type {Result<T>} */
  let latest = LOADING;
  /** @type {Listener} */
  const listener = (view, _, changed) => {
    if (isStopped) return;
    try {
      latest = ready(read(view, latest.value, changed));
    } catch (error) {
      // The cache fetches the missing objects, and calls the listener again.
      if (error instanceof CacheError && error.code === "miss") throw error;
      latest = failed(error);
    }
    publish(latest);
  };
  /** @param {Error} error */
  const onError = (error) => {
    latest = failed(error);
    if (!isStopped) publish(latest);
  };
  const unlisten = cache.on(scope, listener, { immediate: true, onError });

  return () => {
    isStopped = true;
    // React starts the next source right after this. If that has the same scope, nothing is evicted in between.
    queueMicrotask(unlisten);
  };
};

/**
 * @param {keyof Status | undefined} field
 * @returns {Source<Status | Status[keyof Status]>}
 */
export const statusSource = (field) => (cache, publish) => {
  /** @param {Status} status */
  const show = (status) => publish(ready(field ? status[field] : status));
  /** @param {CustomEvent<Status>} event */
  const onStatus = (event) => show(event.detail);
  cache.addEventListener("status", onStatus);
  // The status may be ahead of the events, and change back without one, so it is read after pending events.
  let isStopped = false;
  queueMicrotask(() => isStopped || show(cache.status));
  return () => {
    isStopped = true;
    cache.removeEventListener("status", onStatus);
  };
};

/**
 * @param {string} name
 * @param {OwnPresence} own
 * @returns {Source<readonly Peer[]>}
 */
export const presenceSource = (name, own) => (cache, publish) => {
  /** @type {Presence | undefined} */
  let presence;
  /** @type {Result<never> | undefined} */
  let failure;
  const show = () => publish(failure ?? (presence?.error ? failed(presence.error) : ready(presence?.get() ?? [])));
  const send = () => {
    try {
      if (!presence) {
        presence = cache.presence(name);
        presence.subscribe(show);
      }
      presence.set(own.state);
      failure = undefined;
    } catch (error) {
      failure = failed(error);
    }
    show();
  };
  own.send = send;
  send();
  const unwatch = onConnectOrClose(cache, send);
  return () => {
    own.send = undefined;
    unwatch();
    presence?.leave();
  };
};

export async function importAwareness() {
  // Within `try`, bundlers tolerate an import that they cannot resolve.
  try {
    return (await import("y-protocols/awareness")).Awareness;
  } catch (cause) {
    const message = `useText needs y-protocols (${messageOf(cause)}): install yjs and y-protocols`;
    throw new CacheError("setup", message, { cause });
  }
}

/**
 * @param {string} name
 * @param {boolean} create
 * @returns {Source<LiveText>}
 */
export const textSource = (name, create) => (cache, publish) => {
  let isStopped = false;
  let isOpening = false;
  /** @type {LiveText | undefined} */
  let text;

  const open = async () => {
    if (isStopped || isOpening || text) return;
    isOpening = true;
    let doc;
    try {
      const Awareness = await importAwareness();
      if (isStopped) return;
      doc = await cache.text(name, { create });
      if (isStopped) return doc.destroy();
      const awareness = bridge(Awareness, cache, name, doc);
      text = { doc, awareness, provider: new TextProvider(cache, name, awareness) };
      doc.on("destroy", reopen);
      publish(ready(text));
    } catch (error) {
      doc?.destroy();
      if (!isStopped) publish(failed(cache.status.closed ? closed() : error));
    } finally {
      isOpening = false;
    }
  };
  const reopen = () => {
    text = undefined;
    if (isStopped) return;
    publish(LOADING);
    void open();
  };

  // The store may still have the destroyed document of an earlier subscription.
  reopen();
  const unwatch = onConnectOrClose(cache, () => void open());
  return () => {
    isStopped = true;
    unwatch();
    text?.doc.destroy();
  };
};
