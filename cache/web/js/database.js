// A disk in the browser: one IndexedDB database, divided into parts.
//
// | store | key | value |
// |---|---|---|
// | saves | [part, index] | the bytes of a save |
// | saves | [part + "/fences", epoch] | no bytes; it exists once the writer of that epoch was replaced |
// | parts | part | { id, used, undurable }: the time of its last save, and its count of undurable transactions |

import { CacheError } from "./error.js";

const VERSION = 1;
/** The time to wait for other tabs, which cannot close the database while they are frozen. */
const BLOCKED_TIMEOUT_MS = 20_000;
const STORES = ["saves", "parts"];

/** @param {string} disk */
const databaseName = (disk) => `flexlog-cache/${disk}`;

/**
 * @template T
 * @param {IDBRequest<T>} request
 * @returns {Promise<T>}
 */
function resultOf(request) {
  return new Promise((resolve, reject) => {
    request.addEventListener("success", () => resolve(request.result));
    request.addEventListener("error", () => reject(request.error));
  });
}

/**
 * @param {IDBOpenDBRequest} request
 * @returns {Promise<IDBDatabase>}
 */
function resultOrTimeout(request) {
  return new Promise((resolve, reject) => {
    let hasTimedOut = false;
    const timer = setTimeout(() => {
      hasTimedOut = true;
      reject(new CacheError("disk", "another tab keeps it open: close the other tabs of this site"));
    }, BLOCKED_TIMEOUT_MS);
    resultOf(request)
      .then((connection) => (hasTimedOut ? connection?.close() : resolve(connection)), reject)
      .finally(() => clearTimeout(timer));
  });
}

/** @param {string} part */
const keyRangeOf = (part) => IDBKeyRange.bound([part, 0], [part, Infinity]);

/** @param {string} part */
const fencesOf = (part) => `${part}/fences`;

const NO_BYTES = new Uint8Array();

/**
 * Aborts the transaction with a `ConstraintError` if the epoch is fenced. Unlike a read, this needs no further step by
 * the page, which might freeze and block all others.
 *
 * @param {IDBObjectStore} saves
 * @param {string} part
 * @param {number} epoch
 */
function requireEpoch(saves, part, epoch) {
  saves.add(NO_BYTES, [fencesOf(part), epoch]);
  saves.delete([fencesOf(part), epoch]);
}

/** @param {string} disk */
export async function deleteDatabase(disk) {
  await resultOrTimeout(indexedDB.deleteDatabase(databaseName(disk)));
}

export class Database {
  /** Called when any tab deletes the disk, or a newer release upgrades it. */
  onDeleted = () => {};
  /** Called when the browser has closed the connection. */
  onLost = () => {};
  /** The number of times that the browser has closed the connection, as it does when it evicts the data. */
  connectionLosses = 0;
  /** @type {IDBDatabase | undefined} */
  #connection;
  #isClosed = false;

  /** @param {string} disk */
  constructor(disk) {
    this.name = databaseName(disk);
  }

  async #connect() {
    if (this.#isClosed) throw new Error("the disk was deleted");
    const request = indexedDB.open(this.name, VERSION);
    request.addEventListener("upgradeneeded", () => {
      request.result.createObjectStore("saves");
      request.result.createObjectStore("parts", { keyPath: "id" });
    });
    const connection = await resultOrTimeout(request).catch((error) => {
      if (error?.name !== "VersionError") throw error;
      throw new CacheError("newer", "a later release wrote it: update the cache");
    });
    connection.addEventListener("versionchange", () => {
      connection.close();
      this.close();
      this.onDeleted();
    });
    connection.addEventListener("close", () => {
      this.#connection = undefined;
      this.connectionLosses += 1;
      this.onLost();
    });
    if (this.#isClosed) connection.close();
    this.#connection = connection;
    return connection;
  }

  get isClosed() {
    return this.#isClosed;
  }

  /**
   * @template T
   * @param {string} store
   * @param {(store: IDBObjectStore) => IDBRequest<T>} query
   */
  async #query(store, query) {
    const connection = this.#connection ?? (await this.#connect());
    const transaction = connection.transaction(store);
    const result = resultOf(query(transaction.objectStore(store)));
    // Without this, a page that freezes before the result blocks the writes of all others.
    transaction.commit();
    return result;
  }

  /** @returns {Promise<{ id: string, used: number, undurable: number }[]>} */
  #parts() {
    return this.#query("parts", (parts) => parts.getAll());
  }

  /** The ids of the parts, the most recently used first. */
  async parts() {
    return (await this.#parts()).toSorted((a, b) => b.used - a.used).map((part) => part.id);
  }

  /** Counts the transactions that are not durable, across all parts. */
  async undurable() {
    return (await this.#parts()).reduce((sum, part) => sum + part.undurable, 0);
  }

  /**
   * @param {string} part
   * @returns {Promise<unknown[]>}
   */
  read(part) {
    return this.#query("saves", (saves) => saves.getAll(keyRangeOf(part)));
  }

  /**
   * Fences a part's current epoch, and returns the next. Without earlier writers it clears all fences, and returns 0.
   *
   * @param {string} part
   * @param {boolean} hasWriters Whether earlier writers may still be running.
   */
  async fence(part, hasWriters) {
    const fences = keyRangeOf(fencesOf(part));
    const epoch = await this.#query("saves", (saves) => saves.count(fences));
    if (!hasWriters) {
      if (epoch > 0) await this.#update((saves) => saves.delete(fences));
      return 0;
    }
    await this.#update((saves) => saves.put(NO_BYTES, [fencesOf(part), epoch])).catch((error) => {
      // Each write repeats the fence, so on a full disk the first successful write stores it.
      if (error?.name !== "QuotaExceededError") throw error;
    });
    return epoch + 1;
  }

  /**
   * Stores a save. One at index 0 replaces all others.
   *
   * @param {string} part
   * @param {number} epoch
   * @param {number} index
   * @param {Uint8Array} bytes
   * @param {number} undurable
   */
  async write(part, epoch, index, bytes, undurable) {
    try {
      await this.#update((saves, parts) => {
        requireEpoch(saves, part, epoch);
        if (epoch > 0) saves.put(NO_BYTES, [fencesOf(part), epoch - 1]);
        if (index === 0) saves.delete(keyRangeOf(part));
        saves.put(bytes, [part, index]);
        parts.put({ id: part, used: Date.now(), undurable });
      });
    } catch (error) {
      // A connection can die without an event. The next attempt gets a new one.
      this.#connection?.close();
      this.#connection = undefined;
      throw error;
    }
  }

  /**
   * @param {string} part
   * @param {number} [epoch] Required if other tabs may write the part.
   */
  async delete(part, epoch) {
    // A transaction that adds nothing succeeds on a full disk, so the fence is read beforehand.
    if (epoch !== undefined && (await this.read(fencesOf(part))).length > epoch) return;
    await this.#update((saves, parts) => {
      saves.delete(keyRangeOf(part));
      parts.delete(part);
    });
  }

  /** @param {(saves: IDBObjectStore, parts: IDBObjectStore) => void} change */
  async #update(change) {
    const connection = this.#connection ?? (await this.#connect());
    const transaction = connection.transaction(STORES, "readwrite", { durability: "strict" });
    try {
      change(transaction.objectStore("saves"), transaction.objectStore("parts"));
    } catch (error) {
      transaction.abort();
      throw error;
    }
    // Without this the browser waits for the page, which may be gone by then.
    transaction.commit();
    await new Promise((resolve, reject) => {
      transaction.addEventListener("complete", resolve);
      transaction.addEventListener("abort", () => {
        reject(transaction.error ?? new Error("the browser aborted the write"));
      });
    });
  }

  close() {
    this.#isClosed = true;
    this.#connection?.close();
    this.#connection = undefined;
  }
}
