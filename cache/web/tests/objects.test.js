// Lists, deletion, creation offline, catching up, refused content, presence and tokens, in Node against two sites.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, test } from "node:test";
import { WebSocket } from "ws";
import { MemoryDisk, next, openFor, waitForStatus, shows } from "./support/caches.js";
import { eventually, startDemo } from "./support/processes.js";

/** @import { Changed } from "flexlog-cache" */

const demo = await startDemo();
after(demo.kill);
const ann = { sites: [demo.sites[0]], token: await demo.token("user=ann") };
const bob = { sites: [demo.sites[1]], token: await demo.token("user=bob") };

test("a list supports inserts, moves, updates and removals, and reads by index", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const { value: ids } = await writer.transact((tx) => [..."abc"].map((value) => tx.list("list/order").push(value)));
  const [a = "", b = "", c = ""] = ids;
  await writer.transact((tx) => {
    const list = tx.list("list/order");
    assert.deepEqual([list.move(a, 2), list.update(c, "C"), list.remove(b), list.remove(b)], [true, true, true, false]);
    list.insert(1, "new");
    assert.deepEqual([list.length(), list.indexOf(a)], [3, 2]);
    assert.deepEqual([list.at(0), list.at(3)], [{ id: c, value: "C" }, undefined]);
    assert.throws(() => list.insert(4, 0), { code: "invalid" });
  });
  await shows(reader, "list/order", (view) => view.list("list/order").map((item) => item.value).join() === "C,new,a");
});

test("a site accepts all numbers, keys, escapes and depths that the package commits", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const hashes = Array.from({ length: 5000 }, (_, at) => createHash("md5").update(String(at)).digest());
  const powers = Array.from({ length: 632 }, (_, at) => Number(`1e${at - 323}`));
  const doubles = [
    5e-324, Number.MAX_VALUE, 2 ** 53 + 2, 2 ** 63, 2 ** 64, 0.1 + 0.2, 999999999999999900000,
    ...powers.flatMap((power) => [power, -power, power * (1 + Number.EPSILON)]),
    ...hashes.flatMap((hash) => [hash.readDoubleLE(0), hash.readUInt32LE(8) / 8 + 2 ** 49]).filter(Number.isFinite),
  ];
  // UTF-16 and UTF-8 order the last two differently, and escaping changes the order of the first ones.
  const codes = [...Array(0x81).keys(), 0x2028, 0xd7ff, 0xfb33, 0x1f600];
  const keys = [...codes.map((code) => String.fromCodePoint(code)), "", "10", "a b", "a!", "__proto__"];
  const deep = JSON.parse(`${"[".repeat(100)}1${"]".repeat(100)}`);
  const values = [doubles, Object.fromEntries(keys.map((key) => [key, key])), deep, -0];
  for (const [at, value] of values.entries()) {
    const name = `list/values/${at}`;
    const commit = await writer.transact((tx) => {
      tx.register(name).put(value);
      tx.set(name).add(value);
      tx.list(name).push(value);
    });
    await commit.durable();
    await shows(reader, name, (view) => view.list(name).length === 1);
    const { value: copy } = await reader.transact((tx) => tx.register(name).get());
    assert.deepEqual(copy, value === 0 ? 0 : value);
  }
});

test("a deleted text destroys its documents, and restarts empty", async (t) => {
  const first = await openFor(t, ann);
  const second = await openFor(t, bob);
  const written = await first.text("list/deleted");
  const watched = await second.text("list/deleted");
  written.getText("t").insert(0, "old");
  await eventually(() => watched.getText("t").toString() === "old");
  await first.transact((tx) => tx.delete("list/deleted"));
  await eventually(() => written.isDestroyed && watched.isDestroyed);
  assert.deepEqual((await second.transact((tx) => tx.names("list/deleted"))).value, []);
  (await second.text("list/deleted")).getText("t").insert(0, "new");
  const reopened = await first.text("list/deleted");
  await eventually(() => reopened.getText("t").toString() === "new");
});

test("after a reload at another site only the missed put is fetched, and the listener gets its key", async (t) => {
  let received = 0;
  class CountingSocket extends WebSocket {
    /** @param {string} url */
    constructor(url) {
      super(url);
      this.on("message", (data) => (received += /** @type {ArrayBuffer} */ (data).byteLength));
    }
  }
  const writer = await openFor(t, ann);
  const disk = new MemoryDisk();
  const name = "list/large";
  const filling = await writer.transact((tx) => {
    for (let at = 0; at < 3000; at += 1) tx.map(name).put(`key ${at}`, at);
  });
  await filling.durable();
  const before = await openFor(t, { ...ann, disk });
  await before.hold(name);
  await before.close();
  await writer.transact((tx) => tx.map(name).put("key 7", "missed"));
  await shows(await openFor(t, bob), name, (view) => view.get(name, "key 7") === "missed");

  const reader = await openFor(t, { ...ann, sites: bob.sites, disk, WebSocket: CountingSocket });
  /** @type {Changed[]} */
  const calls = [];
  reader.on(name, (_view, _names, changed) => calls.push(changed(name)));
  await shows(reader, name, (view) => view.get(name, "key 7") === "missed");
  assert.ok(received < 10_000, `${received} bytes`);
  assert.deepEqual([calls[0]?.keys.length, calls[1]], [3000, { keys: ["key 7"], members: [], items: [] }]);
});

test("names are created offline, and writes that a site refuses are returned", async (t) => {
  const cache = await openFor(t, { ...ann, omitUndefined: true });
  cache.disconnect();
  await assert.rejects(cache.transact((tx) => tx.set("list/created").add(1)), { code: "offline" });
  (await cache.text("list/created", { create: true })).getText("t").insert(0, "offline");
  const commit = await cache.transact((tx) => {
    tx.create("forbidden");
    tx.counter("forbidden").add(2n ** 60n);
    tx.map("forbidden").put("key", { kept: 1, omitted: undefined });
  });
  const refused = next(cache, "refused");
  cache.connect();
  const writes = [
    { type: "counter", name: "forbidden", operation: "add", value: 2n ** 60n },
    { type: "map", name: "forbidden", operation: "put", key: "key", value: { kept: 1 } },
  ];
  await assert.rejects(commit.durable(), { code: "refused", writes });
  assert.deepEqual((await refused).writes, writes);
  const doc = await (await openFor(t, bob)).text("list/created");
  await eventually(() => doc.getText("t").toString() === "offline");
});

test("a presence reaches the others with its user, and ends with its connection", async (t) => {
  const first = await openFor(t, ann);
  const second = await openFor(t, { ...bob, sites: ann.sites });
  const watcher = second.presence("list/room");
  let seen = "";
  watcher.subscribe((peers) => (seen = JSON.stringify(peers.map(({ who, state }) => [who, state]))));
  first.presence("list/room").set({ cursor: 3 });
  await eventually(() => seen === '[["ann",{"cursor":3}]]');
  assert.equal(watcher.get(), watcher.get());
  first.disconnect();
  await eventually(() => seen === "[]");
  first.connect();
  await eventually(() => watcher.get().length === 1);
});

test("a slow token is awaited, none is fetched without a site, and an oversized one is reported", async (t) => {
  /** @type {(() => void)[]} */
  const waiting = [];
  const slow = await openFor(t, {
    ...ann,
    token: () => new Promise((resolve) => waiting.push(() => resolve(ann.token))),
  });
  await waitForStatus(slow, (status) => status.siteProblem?.includes("waiting for the application's token"));
  for (const release of waiting) release();
  await waitForStatus(slow, (status) => status.site !== null && status.siteProblem === null);

  const down = await openFor(t, { sites: ["ws://127.0.0.1:1/cache"], token: () => assert.fail("a token was fetched") });
  await waitForStatus(down, (status) => status.offline);
  assert.match(down.status.siteProblem ?? "", /the connection has failed/);

  const long = await openFor(t, { ...ann, token: "x".repeat(200_000) });
  await waitForStatus(long, (status) => status.siteProblem?.includes("the token has 200000 bytes"));
});
