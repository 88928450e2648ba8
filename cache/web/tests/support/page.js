// Defines the test page's global helpers. `globals.d.ts` has their types.

import * as api from "flexlog-cache";

self.flexlog = api;
self.refusals = [];

self.begin = async (options, isOffline) => {
  self.cache = await api.open(options);
  if (isOffline) cache.disconnect();
  cache.addEventListener("refused", ({ detail }) => refusals.push(`${detail.error.code} ${detail.names.join()}`));
};

self.count = async (name, by) => (await cache.transact((tx) => tx.counter(name).add(by))).saved();

self.counter = async (name) => (await cache.transact((tx) => tx.counter(name).get())).value;

self.failure = (promise) => promise.then(() => "none", (error) => `${error.code}: ${error.message}`);

self.stored = (disk, store, change) => {
  const request = indexedDB.open(`flexlog-cache/${disk}`);
  return new Promise((resolve) => {
    // A disk that the browser has just dropped must not be recreated without its stores.
    request.addEventListener("upgradeneeded", () => request.transaction?.abort());
    request.addEventListener("error", (event) => (event.preventDefault(), resolve([])));
    request.addEventListener("success", () => {
      const transaction = request.result.transaction(store, "readwrite");
      const cursors = transaction.objectStore(store).openCursor();
      /** @type {any[]} */
      const values = [];
      cursors.addEventListener("success", () => {
        const cursor = cursors.result;
        if (!cursor) return;
        const value = change ? change(cursor.value) : cursor.value;
        if (change) cursor.update(value);
        values.push(value);
        cursor.continue();
      });
      transaction.addEventListener("complete", () => resolve(values));
      request.result.close();
    });
  });
};

self.separatePart = (disk, id) => {
  let index = 0;
  return {
    load: async () => [],
    save: (bytes, isWhole, undurable) =>
      new Promise((resolve) => {
        const request = indexedDB.open(`flexlog-cache/${disk}`);
        request.addEventListener("success", () => {
          const transaction = request.result.transaction(["saves", "parts"], "readwrite");
          if (isWhole) {
            transaction.objectStore("saves").delete(IDBKeyRange.bound([id, 0], [id, Infinity]));
            index = 0;
          }
          transaction.objectStore("saves").put(bytes, [id, index++]);
          transaction.objectStore("parts").put({ id, used: Date.now(), undurable });
          transaction.addEventListener("complete", () => resolve());
          request.result.close();
        });
      }),
  };
};

/** @type {WebSocket[]} */
const sockets = [];

self.WebSocket = class extends WebSocket {
  /** @param {string | URL} address */
  constructor(address) {
    super(address);
    sockets.push(this);
  }
};

self.openSockets = () => sockets.filter((socket) => socket.readyState === WebSocket.OPEN).length;
