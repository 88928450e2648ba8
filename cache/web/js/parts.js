// The parts of a disk. A cache writes one only under its Web Lock, which the browser releases when the tab ends.

/** @import { Database } from "./database.js" */

/** How long a reloaded tab waits for its earlier self to let go, in milliseconds. A duplicated tab waits in vain. */
const PATIENCE = 1000;

export class Part {
  #place = 0;
  #losses;

  /**
   * @param {Database} database
   * @param {string} id
   * @param {() => Promise<unknown>} release
   */
  constructor(database, id, release) {
    this.database = database;
    this.id = id;
    this.release = release;
    this.#losses = database.losses;
  }

  /**
   * Nothing if another cache has it.
   *
   * @param {Database} database
   * @param {string} id
   * @param {LockOptions} options
   * @returns {Promise<Part | undefined>}
   */
  static lock(database, id, options = { ifAvailable: true }) {
    return new Promise((resolve, reject) => {
      /** @type {Promise<unknown>} */
      const released = navigator.locks.request(lockName(database, id), options, (lock) => {
        if (!lock) return resolve(undefined);
        return new Promise((unlock) => resolve(new Part(database, id, () => (unlock(undefined), released))));
      });
      released.catch((error) => (options.signal?.aborted ? resolve(undefined) : reject(error)));
    });
  }

  async load() {
    const saves = await this.database.read(this.id);
    this.#place = saves.length;
    return saves;
  }

  /**
   * @param {Uint8Array} bytes
   * @param {boolean} isWhole
   * @param {number} undurable
   */
  async save(bytes, isWhole, undurable) {
    if (isWhole) [this.#place, this.#losses] = [0, this.database.losses];
    // After a failure the core saves all.
    if (this.#losses !== this.database.losses) throw new Error("the browser has dropped the disk");
    await this.database.write(this.id, this.#place++, bytes, undurable);
  }
}

/**
 * @param {Database} database
 * @param {string} id
 */
const lockName = (database, id) => `${database.name}/${id}`;

/**
 * The parts that no cache has or waits for.
 *
 * @param {Database} database
 */
export async function freeParts(database) {
  const [ids, { held = [], pending = [] }] = await Promise.all([database.parts(), navigator.locks.query()]);
  const taken = new Set([...held, ...pending].map((lock) => lock.name));
  return ids.filter((id) => !taken.has(lockName(database, id)));
}

/** A browser may be set to refuse it. Then a reloaded tab is like a new one. */
function session() {
  try {
    return sessionStorage;
  } catch {
    return undefined;
  }
}

/**
 * Takes this tab's earlier part, or else the free one that was used last, or else a new one with the saves of another.
 *
 * @param {Database} database
 * @param {Set<string>} skipped Neither taken nor copied.
 * @returns {Promise<{ part: Part, saves: unknown[], source: string | undefined }>} With the part that the saves are of.
 */
export async function takePart(database, skipped) {
  const usable = async () => (await database.parts()).filter((id) => !skipped.has(id));
  const own = session()?.getItem(database.name);
  const ids = await usable();
  // Another tab may be sending what this one had left.
  if (own && ids.includes(own)) {
    const channel = new BroadcastChannel(database.name);
    // oxlint-disable-next-line unicorn/require-post-message-target-origin -- a channel has none
    channel.postMessage(own);
    channel.close();
  }
  for (const id of own && ids.includes(own) ? new Set([own, ...ids]) : ids) {
    const part = await Part.lock(database, id, id === own ? { signal: AbortSignal.timeout(PATIENCE) } : undefined);
    if (!part) continue;
    const saves = await part.load().catch(async (error) => {
      await part.release();
      throw error;
    });
    if (saves.length > 0) return { part: remember(part), saves, source: id };
    // Another tab has sent and deleted it meanwhile.
    await part.release();
  }
  const [model] = await usable();
  const saves = model === undefined ? [] : await database.read(model);
  const part = await Part.lock(database, crypto.randomUUID());
  if (!part) throw new Error("the browser gives no lock");
  return { part: remember(part), saves, source: saves.length > 0 ? model : undefined };
}

/** @param {Part} part */
function remember(part) {
  try {
    sessionStorage.setItem(part.database.name, part.id);
  } catch {
    // As in `session`.
  }
  return part;
}
