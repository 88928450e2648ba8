// The operations that `state-step.js` measures, implemented for each library.

/** @import { Peer } from "./main.js" */
/** @import { Task } from "./state.js" */

/**
 * @typedef {object} Store
 * @property {() => Promise<void>} [begin] Not timed.
 * @property {(letters: Iterable<readonly [number, string]>) => void} write
 * @property {(entries: Iterable<readonly [string, string]>) => void} put
 * @property {() => Uint8Array[] | Promise<Uint8Array[]>} save
 * @property {() => Promise<Uint8Array[]>} [settle] Not timed. Returns the final stored data.
 * @property {(saves: [Uint8Array]) => number | Promise<number>} load Reads everything, and returns its length.
 */

/** The number of entries per transaction, which keeps each below the 1 MB limit. */
const BATCH = 10_000;

/** @type {Record<Peer, (task: Task) => Promise<Store>>} */
export const stores = {
  // Writes and saves offline. The stored and loaded state is the same disk, after a site has accepted all writes.
  async flexlog({ shape, sites, token }) {
    const { open } = await import("flexlog-cache");
    const { WebSocket } = await import("ws");
    const { MemoryDisk, waitForStatus } = await import("../tests/support/caches.js");
    // As the peers' imports do, this loads all code before anything is measured.
    if (shape === "text") await import("yjs");
    await (await open({ sites, token, WebSocket })).close();
    const disk = new MemoryDisk();
    /** @type {import("flexlog-cache").Cache} */
    let cache;
    /** @type {import("yjs").Doc} */
    let doc;
    return {
      async begin() {
        cache = await open({ sites, token, WebSocket, disk });
        await cache.hold("list/");
        if (shape === "text") doc = await cache.text("list/t");
        cache.disconnect();
        await waitForStatus(cache, (status) => status.offline && status.saved);
      },
      write(letters) {
        for (const [index, letter] of letters) doc.getText("t").insert(index, letter);
        // This commits the edits.
        doc.destroy();
      },
      put(entries) {
        const all = [...entries];
        for (let index = 0; index < all.length; index += BATCH) {
          void cache.transact((tx) => {
            const map = tx.map("list/m");
            for (const [key, value] of all.slice(index, index + BATCH)) {
              if (shape === "map") map.put(key, value);
              else tx.register(`list/${key}`).put(value);
            }
          });
        }
      },
      async save() {
        await waitForStatus(cache, (status) => status.saved);
        return disk.saves;
      },
      async settle() {
        cache.connect();
        await waitForStatus(cache, (status) => status.undurable === 0);
        await cache.close();
        return disk.saves;
      },
      async load(saves) {
        disk.saves = saves;
        cache = await open({ sites, token, WebSocket, disk });
        cache.disconnect();
        if (shape === "text") return (await cache.text("list/t")).getText("t").toJSON().length;
        const { value } = await cache.transact((tx) =>
          shape === "map"
            ? tx.map("list/m").entries().size
            : tx.names("list/").map((name) => tx.register(name).get()).length,
        );
        return value;
      },
    };
  },

  async yjs({ shape }) {
    const Y = await import("yjs");
    const doc = new Y.Doc();
    return {
      write(letters) {
        for (const [index, letter] of letters) doc.getText("t").insert(index, letter);
      },
      put(entries) {
        doc.transact(() => {
          for (const [key, value] of entries) doc.getMap("m").set(key, value);
        });
      },
      save: () => [Y.encodeStateAsUpdate(doc)],
      load([bytes]) {
        Y.applyUpdate(doc, bytes);
        return (shape === "text" ? doc.getText("t").toJSON() : Object.keys(doc.getMap("m").toJSON())).length;
      },
    };
  },

  async automerge({ shape }) {
    const A = await import("@automerge/automerge");
    let doc = A.from({ t: "", m: /** @type {Record<string, string>} */ ({}) });
    return {
      write(letters) {
        for (const [index, letter] of letters) doc = A.change(doc, (draft) => A.splice(draft, ["t"], index, 0, letter));
      },
      put(entries) {
        doc = A.change(doc, (draft) => {
          for (const [key, value] of entries) draft.m[key] = value;
        });
      },
      save: () => [A.save(doc)],
      load([bytes]) {
        doc = A.load(bytes);
        return (shape === "text" ? doc.t : Object.keys(doc.m)).length;
      },
    };
  },

  async loro({ shape }) {
    const { LoroDoc } = await import("loro-crdt");
    let doc = new LoroDoc();
    return {
      write(letters) {
        for (const [index, letter] of letters) {
          doc.getText("t").insert(index, letter);
          doc.commit();
        }
      },
      put(entries) {
        for (const [key, value] of entries) doc.getMap("m").set(key, value);
        doc.commit();
      },
      save: () => [doc.export({ mode: "snapshot" })],
      load([bytes]) {
        doc = LoroDoc.fromSnapshot(bytes);
        return (shape === "text" ? doc.getText("t").toString() : Object.keys(doc.getMap("m").toJSON())).length;
      },
    };
  },
};
