// The parts of a disk. Tabs that are one cache share a part, and each holds its Web Lock in shared mode. An exclusive
// holder is a tab that is collecting an abandoned part.

/** @import { Database } from "./database.js" */

/** The number of consecutive checkpoints that the core tries. The last one contains no objects. */
const CHECKPOINT_ATTEMPTS = 3;

export class Part {
  #nextIndex = 0;
  /** The database's `connectionLosses` at the last load or whole save. */
  #knownLosses;
  #epoch = 0;
  #failedCheckpoints = 0;
  /** The number of transactions that were not durable at the last save. */
  undurable = Infinity;

  /**
   * @param {Database} database
   * @param {string} id
   * @param {() => Promise<unknown>} release
   */
  constructor(database, id, release) {
    this.database = database;
    this.id = id;
    this.name = lockName(database, id);
    this.release = release;
    this.#knownLosses = database.connectionLosses;
  }

  /**
   * Resolves to `undefined` if the lock is not available.
   *
   * @param {Database} database
   * @param {string} id
   * @param {LockMode} mode
   * @returns {Promise<Part | undefined>}
   */
  static lock(database, id, mode = "exclusive") {
    return new Promise((resolve, reject) => {
      /** @type {Promise<unknown>} */
      const released = navigator.locks.request(lockName(database, id), { mode, ifAvailable: true }, (lock) => {
        if (!lock) return resolve(undefined);
        return new Promise((unlock) => {
          const release = () => {
            unlock(undefined);
            return released;
          };
          resolve(new Part(database, id, release));
        });
      });
      released.catch(reject);
    });
  }

  async isShared() {
    const { held = [] } = await navigator.locks.query();
    return held.filter((lock) => lock.name === this.name).length > 1;
  }

  /**
   * Makes all later writes of previous writers fail. A frozen tab may resume before it learns that it was replaced.
   *
   * @param {boolean} isShared Whether other tabs use the part. Otherwise there is no previous writer left.
   */
  async fence(isShared) {
    this.#epoch = await this.database.fence(this.id, isShared);
  }

  async load() {
    const saves = await this.database.read(this.id);
    this.#nextIndex = saves.length;
    this.#knownLosses = this.database.connectionLosses;
    return saves;
  }

  /**
   * @param {Uint8Array} bytes
   * @param {boolean} isWhole
   * @param {number} undurable
   */
  async save(bytes, isWhole, undurable) {
    if (isWhole) {
      this.#nextIndex = 0;
      this.#knownLosses = this.database.connectionLosses;
    }
    // After a failure the core writes a checkpoint.
    if (this.#knownLosses !== this.database.connectionLosses) throw new Error("the browser has dropped the disk");
    try {
      await this.database.write(this.id, this.#epoch, this.#nextIndex++, bytes, undurable);
      this.undurable = undurable;
      this.#failedCheckpoints = 0;
    } catch (error) {
      const isFull = error instanceof Error && error.name === "QuotaExceededError";
      if (isFull && isWhole) this.#failedCheckpoints += 1;
      // Not even the queue fits beside the old saves. If those are all durable, delete them to make space.
      if (this.#failedCheckpoints >= CHECKPOINT_ATTEMPTS && this.undurable === 0 && undurable > 0 && isFull) {
        await this.database.delete(this.id, this.#epoch);
      }
      throw error;
    }
  }
}

/**
 * @param {Database} database
 * @param {string} id
 */
const lockName = (database, id) => `${database.name}/${id}`;

/**
 * Returns the ids of the parts that no tab holds or waits for.
 *
 * @param {Database} database
 */
export async function freeParts(database) {
  const [ids, { held = [], pending = [] }] = await Promise.all([database.parts(), navigator.locks.query()]);
  const taken = new Set([...held, ...pending].map((lock) => lock.name));
  return ids.filter((id) => !taken.has(lockName(database, id)));
}

/**
 * Joins the part that other tabs share, or else the free one that was used last, or else a new one. Tabs that open at
 * the same time make the same choice.
 *
 * @param {Database} database
 * @param {Set<string>} skipped
 */
export async function joinPart(database, skipped) {
  const ids = await database.parts();
  const { held = [] } = await navigator.locks.query();
  const prefix = lockName(database, "");
  for (const { name = "", mode } of held) {
    const id = name.slice(prefix.length);
    // An id with a slash belongs to a disk whose name begins with this one's.
    if (mode !== "shared" || !name.startsWith(prefix) || id.includes("/") || skipped.has(id)) continue;
    const part = await Part.lock(database, id, mode);
    if (part) return part;
  }
  for (let index = 0; ; index += 1) {
    const id = ids[index] ?? `shared-${index - ids.length}`;
    const part = !skipped.has(id) && (await Part.lock(database, id, "shared"));
    if (part) return part;
  }
}
