// What tests find in their page; `globals.d.ts` has its types.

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
