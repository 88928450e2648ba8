// The interface of `flexlog-cache/react`, for React 18 and 19.

import type { DependencyList, ReactElement, ReactNode } from "react";
// @ts-ignore Yjs is optional; without it `Doc` is `any`.
import type { Doc } from "yjs";
import type { Cache, Integer, Item, Json, JsonInput, Peer, Status, View } from "./api.js";
import type { CacheAwareness, Provider } from "./awareness.js";

/**
 * A hook's result, which keeps its identity until it changes. It is `loading` on the server, in the first render, and
 * after the hook's arguments change. After the errors `offline` and `denied` the hook retries at each connection.
 */
export type Result<T> =
  | { loading: true; value: undefined; error: undefined }
  | { loading: false; value: undefined; error: Error }
  | { loading: false; value: T; error: undefined };

export interface CacheProviderProps {
  /** Hooks are `loading` until there is a cache, and fail if the promise does. The provider never closes it. */
  cache: Cache | Promise<Cache> | null | undefined;
  children?: ReactNode;
}

export function CacheProvider(props: CacheProviderProps): ReactElement;

/** The provider's cache, for writing, or `undefined` until it is open. */
export function useCache(): Cache | undefined;

/**
 * Holds a scope, and runs `read` after each change in it. `read` may read only within the scope. Its results are
 * compared by content, and unchanged parts keep their identity. `deps` are the outside values that it uses.
 */
export function useQuery<T>(scope: string, read: (view: View) => T, deps?: DependencyList): Result<T>;

export function useCounter(name: string): Result<Integer>;
export function useMax(name: string): Result<Integer | undefined>;
export function useRegister<T = Json>(name: string): Result<T | undefined>;
export function useSet<T = Json>(name: string): Result<readonly T[]>;
/** Sorted by key. After a change it reads only the changed keys, and the other values keep their identity. */
export function useMap<T = Json>(name: string): Result<ReadonlyMap<string, T>>;
/** One key of a map, without reading the others. */
export function useMapValue<T = Json>(name: string, key: string): Result<T | undefined>;
/** Unchanged items keep their identity, also when they move. */
export function useList<T = Json>(name: string): Result<readonly Item<T>[]>;

/** The cache's status, or `undefined` until it is open. With a field, changes to other fields cause no render. */
export function useStatus(): Status | undefined;
export function useStatus<K extends keyof Status>(field: K): Status[K] | undefined;

/** The peers under a name. They see `state` while the component is mounted; without a state it only watches. */
export function usePresence(name: string, state?: JsonInput): Result<readonly Peer[]>;
export function usePresence<T>(name: string, state?: T | null): Result<readonly Peer<T>[]>;

export interface LiveText {
  doc: Doc;
  awareness: CacheAwareness;
  provider: Provider;
}

/**
 * A live document with its awareness and provider, which need `yjs` and `y-protocols`. They are destroyed on unmount,
 * and replaced if the cache destroys the document. `create` works as in `Cache.text`.
 */
export function useText(name: string, options?: { create?: boolean }): Result<LiveText>;
