"use client";

// The entry `flexlog-cache/react`: binds the sources to components. `react.d.ts` describes the interface.

import {
  createContext,
  createElement,
  useContext,
  useEffect,
  useMemo,
  useRef,
  useState,
  useSyncExternalStore,
} from "react";
import { invalid } from "./error.js";
import { readList, readMap, readQuery } from "./react-readers.js";
import {
  failed,
  importAwareness,
  LOADING,
  presenceSource,
  ready,
  statusSource,
  textSource,
  viewSource,
} from "./react-sources.js";

/** @import { DependencyList } from "react" */
/** @import { Cache, JsonInput, Status } from "./api.js" */
/** @import * as api from "./react.js" */
/** @import { OwnPresence, Source } from "./react-sources.js" */

// Bundlers make it a separate file, which a page cannot fetch once it is offline. Only `useText` reports its absence.
if ("document" in globalThis) importAwareness().catch(() => {});

const Context = createContext(/** @type {api.Result<Cache> | undefined} */ (undefined));

/** @type {typeof api.CacheProvider} */
export function CacheProvider({ cache, children }) {
  /** @typedef {{ promise: Promise<Cache>, result: api.Result<Cache> }} Settled */
  const [settled, setSettled] = useState(/** @type {Settled | undefined} */ (undefined));
  useEffect(() => {
    if (!cache || !("then" in cache)) return undefined;
    let isCurrent = true;
    void cache.then(ready, failed).then((result) => isCurrent && setSettled({ promise: cache, result }));
    return () => {
      isCurrent = false;
    };
  }, [cache]);
  const value = useMemo(() => {
    if (cache && !("then" in cache)) return ready(cache);
    return settled && settled.promise === cache ? settled.result : LOADING;
  }, [cache, settled]);
  return createElement(Context.Provider, { value }, children);
}

function useCacheResult() {
  const cacheResult = useContext(Context);
  if (!cacheResult) throw invalid("a cache hook was used outside a provider: wrap the component in <CacheProvider>");
  return cacheResult;
}

/**
 * A store for one component. Its source runs only while React subscribes, so a discarded render holds nothing.
 *
 * @template T
 * @param {api.Result<Cache>} cacheResult
 * @param {Source<T>} source
 */
function createStore({ value: cache, error }, source) {
  /** @type {api.Result<T>} */
  let snapshot = error ? failed(error) : LOADING;
  /** @param {() => void} notify */
  const subscribe = (notify) => {
    /** @param {api.Result<T>} result */
    const publish = (result) => {
      const isSameError = result.error?.message === snapshot.error?.message;
      if (result.loading === snapshot.loading && Object.is(result.value, snapshot.value) && isSameError) return;
      snapshot = result;
      notify();
    };
    try {
      if (cache) return source(cache, publish);
    } catch (cause) {
      publish(failed(cause));
    }
    return () => {};
  };
  return { subscribe, get: () => snapshot };
}

const serverSnapshot = () => LOADING;

/**
 * @template T
 * @param {Source<T>} source
 * @param {DependencyList} deps
 * @returns {api.Result<T>}
 */
function useSource(source, deps) {
  const cacheResult = useCacheResult();
  const store = useMemo(() => createStore(cacheResult, source), [cacheResult, ...deps]);
  return useSyncExternalStore(store.subscribe, store.get, serverSnapshot);
}

const subscribeToNothing = () => () => {};

/** @type {typeof api.useCache} */
export function useCache() {
  const cache = useCacheResult().value;
  // Hydration must render what the server did, even if the cache is open by then.
  return useSyncExternalStore(subscribeToNothing, () => cache, () => undefined);
}

/** @type {typeof api.useQuery} */
export const useQuery = (scope, read, deps = []) =>
  useSource(viewSource(scope, readQuery(scope, read)), [scope, ...deps]);

/** @type {typeof api.useCounter} */
export const useCounter = (name) => useQuery(name, (view) => view.counter(name));

/** @type {typeof api.useMax} */
export const useMax = (name) => useQuery(name, (view) => view.max(name));

/** @type {typeof api.useRegister} */
export const useRegister = (name) => useQuery(name, (view) => view.register(name));

/** @type {typeof api.useSet} */
export const useSet = (name) => useQuery(name, (view) => view.set(name));

export const useMap = /** @type {typeof api.useMap} */ ((name) => useSource(viewSource(name, readMap(name)), [name]));

/** @type {typeof api.useMapValue} */
export const useMapValue = (name, key) => useQuery(name, (view) => view.get(name, key), [key]);

export const useList = /** @type {typeof api.useList} */ (
  (name) => useSource(viewSource(name, readList(name)), [name])
);

/** @param {keyof Status} [field] */
export function useStatus(field) {
  return useSource(statusSource(field), [field]).value;
}

/**
 * @param {string} name
 * @param {JsonInput} state
 */
export function usePresence(name, state = null) {
  const own = useRef(/** @type {OwnPresence} */ ({ state: null, send: undefined })).current;
  // Compared by content, since the state is usually a new object in each render.
  const json = JSON.stringify(state);
  useEffect(() => {
    own.state = state;
    own.send?.();
  }, [json]);
  return useSource(presenceSource(name, own), [name]);
}

/** @type {typeof api.useText} */
export const useText = (name, { create = false } = {}) => useSource(textSource(name, create), [name, create]);
