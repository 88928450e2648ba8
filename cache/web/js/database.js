// A disk in the browser: one IndexedDB database, in which each tab has a part.
//
// | store | key | value |
// |---|---|---|
// | saves | [part, place] | the bytes of a save |
// | parts | part | { id, used }, with the time of its last save |

import { CacheError } from "./error.js";

const VERSION = 1;
const STORES = ["saves", "parts"];

/** @param {string} disk */
const databaseName = (disk) => `flexlog-cache/${disk}`;

/**
 * @template T
 * @param {IDBRequest<T>} request
 * @returns {Promise<T>}
 */
function outcome(request) {
  return new Promise((resolve, reject) => {
    request.addEventListener("success", () => resolve(request.result));
    request.addEventListener("error", () => reject(request.error));
  });
}

/** @param {string} part */
const savesOf = (part) => IDBKeyRange.bound([part, 0], [part, Infinity]);

/** @param {string} disk */
export async function deleteDatabase(disk) {
  await outcome(indexedDB.deleteDatabase(databaseName(disk)));
}

export class Database {
  /** Called when any tab deletes the disk, or a later release takes it over. */
  onDeleted = () => {};
  /** How often the browser has closed the connection, as it does when it drops the data. */
  losses = 0;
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
    const connection = await outcome(request).catch((error) => {
      throw error?.name === "VersionError" ? new CacheError("newer", "a later release wrote it: update the cache") : error;
    });
    connection.addEventListener("versionchange", () => {
      connection.close();
      this.close();
      this.onDeleted();
    });
    connection.addEventListener("close", () => {
      this.#connection = undefined;
      this.losses += 1;
    });
    if (this.#isClosed) connection.close();
    return (this.#connection = connection);
  }

  /** The ids of the parts, the most recently used first. */
  async parts() {
    const connection = this.#connection ?? (await this.#connect());
    /** @type {{ id: string, used: number }[]} */
    const parts = await outcome(connection.transaction("parts").objectStore("parts").getAll());
    return parts.toSorted((a, b) => b.used - a.used).map((part) => part.id);
  }

  /**
   * @param {string} part
   * @returns {Promise<unknown[]>}
   */
  async read(part) {
    const connection = this.#connection ?? (await this.#connect());
    return outcome(connection.transaction("saves").objectStore("saves").getAll(savesOf(part)));
  }

  /**
   * The save at place 0 replaces all others.
   *
   * @param {string} part
   * @param {number} place
   * @param {Uint8Array} bytes
   */
  write(part, place, bytes) {
    return this.#change((saves, parts) => {
      if (place === 0) saves.delete(savesOf(part));
      saves.put(bytes, [part, place]);
      parts.put({ id: part, used: Date.now() });
    });
  }

  /** @param {string} part */
  delete(part) {
    return this.#change((saves, parts) => {
      saves.delete(savesOf(part));
      parts.delete(part);
    });
  }

  /** @param {(saves: IDBObjectStore, parts: IDBObjectStore) => void} change */
  async #change(change) {
    const transaction = (this.#connection ?? (await this.#connect())).transaction(STORES, "readwrite", { durability: "strict" });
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
      transaction.addEventListener("abort", () => reject(transaction.error ?? new Error("the browser has aborted the write")));
    });
  }

  close() {
    this.#isClosed = true;
    this.#connection?.close();
    this.#connection = undefined;
  }
}
