// The interface of `flexlog-cache/awareness`, which needs the packages `yjs` and `y-protocols`.

// @ts-ignore The package is optional for users of `flexlog-cache/react`.
import type { Awareness } from "y-protocols/awareness";
// @ts-ignore Yjs is optional too.
import type { Doc } from "yjs";
import type { Cache } from "./api.js";

export type CacheAwareness = Awareness & {
  /** The user behind a remote state, as authenticated by the site. The state itself is whatever that user sent. */
  who(clientID: number): string | undefined;
};

/**
 * Returns an awareness that `cache.presence(name)` carries. It ends with the document, or at its own `destroy()`.
 * A local state that cannot be sent, such as one above 8 KiB, is reported as the cache's `error` event.
 */
export function createAwareness(cache: Cache, name: string, doc: Doc): CacheAwareness;

/** For editor bindings that ask for a Yjs provider. It ends with the document, or at its own `destroy()`. */
export interface Provider {
  readonly doc: Doc;
  readonly awareness: CacheAwareness;
  /** Whether the cache is connected, and the document has the site's copy. */
  readonly synced: boolean;
  /**
   * `sync` is emitted whenever `synced` changes, and `synced` whenever it becomes true. A listener that is added while
   * it is true is also called, in a microtask.
   */
  on(type: "sync" | "synced", listener: (synced: boolean) => void): void;
  off(type: "sync" | "synced", listener: (synced: boolean) => void): void;
  destroy(): void;
}

/** Returns a provider, with a new awareness, for the document of `cache.text(name)`. */
export function createProvider(cache: Cache, name: string, doc: Doc): Provider;
