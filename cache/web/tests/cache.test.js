// The public API, in Node, against two sites.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { CacheError, open } from "flexlog-cache";
import * as Y from "yjs";
import { MemoryDisk, next, openFor, waitForStatus, shows } from "./support/caches.js";
import { eventually, startDemo } from "./support/processes.js";

/** @import { ErrorCode, Json, Transaction } from "flexlog-cache" */

const demo = await startDemo();
after(demo.kill);
const ann = { sites: [demo.sites[0]], token: await demo.token("user=ann") };
const bob = { sites: [demo.sites[1]], token: await demo.token("user=bob") };

/** @type {(code: ErrorCode, message?: RegExp) => object} */
const error = (code, message = /./) => ({ name: "CacheError", code, message });

test("all types reach another site unchanged", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const [name, key] = ['list/1/"a"\\\n😀', '"\\\u0000é'];
  const value = {
    z: [1e21, 1e-7, 0.1 + 0.2, 5e-324, 2 ** 53 + 2, null, true],
    "\u{1f600}": "\u2028\u007f\b",
    "\ufb33": {},
    10: 1,
    9: 2,
  };
  await writer.transact((tx) => {
    tx.counter(name).add(2 ** 53 - 1);
    tx.counter(name).add(2n);
    tx.counter("list/1/small").add(-3);
    tx.max(name).raise(7);
    tx.max(name).raise(5);
    tx.register(name).put(value);
    for (const member of [{ a: 1, b: 2 }, { b: 2, a: 1 }, "x", "gone"]) tx.set(name).add(member);
    assert.deepEqual([tx.set(name).remove("gone"), tx.set(name).remove("gone")], [true, false]);
    for (const each of [key, "__proto__", "gone"]) tx.map(name).put(each, [each]);
    tx.map(name).remove("gone");
  });
  await shows(reader, "list/1/", (view) => view.counter("list/1/small") === -3);
  const expectedMap = new Map([key, "__proto__"].map((each) => [each, [each]]));
  const expected = [2n ** 53n + 1n, 7, value, ["x", { a: 1, b: 2 }], expectedMap];
  const { value: read } = await reader.transact((tx) => [
    [tx.counter(name).get(), tx.max(name).get(), tx.register(name).get(), tx.set(name).get(), tx.map(name).entries()],
    [tx.set(name).has({ b: 2, a: 1 }), tx.set(name).has("gone"), tx.map(name).get(key), tx.map(name).get("gone")],
    [tx.counter("list/1/none").get(), tx.max("list/1/none").get(), tx.register("list/1/none").get()],
    tx.names("list/1/"),
  ]);
  const defaults = [0, undefined, undefined];
  assert.deepEqual(read, [expected, [true, false, [key], undefined], defaults, [name, "list/1/small"]]);
  const viewed = await new Promise((resolve) => {
    reader.on(name, (view) => {
      resolve([view.counter(name), view.max(name), view.register(name), view.set(name), view.map(name)]);
    });
  });
  assert.deepEqual(viewed, expected);
});

test("a transaction runs immediately, and again after a miss, however it handles the miss", async (t) => {
  const cache = await openFor(t, { ...ann, capacity: 2 });
  const names = Array.from({ length: 20 }, (_, at) => `list/2/${at}`);
  let runs = 0;
  const done = cache.transact((tx) => {
    runs += 1;
    tx.counter("list/2/0").add(1);
    try {
      tx.need(...names);
    } catch {
      throw new Error("something else");
    }
    return names.map((name) => tx.counter(name).get());
  });
  assert.equal(runs, 1);
  assert.deepEqual([(await done).value, runs], [[1, ...Array(19).fill(0)], 2]);

  cache.disconnect();
  const kept = await Promise.allSettled(names.map((name) => cache.hold(name)));
  assert.equal(kept.filter((hold) => hold.status === "fulfilled").length, 2);
  await assert.rejects(cache.hold("list/2/"), error("offline", /'list\/2\/' needs a site/));
});

test("an invalid value, name or transaction writes nothing", async (t) => {
  const cache = await openFor(t, ann);
  await cache.hold("list/3/");
  /** @type {(depth: number) => Json} */
  const nested = (depth) => (depth === 0 ? 0 : [nested(depth - 1)]);
  /** @type {(value: any) => (tx: Transaction) => void} */
  const assign = (value) => (tx) => tx.register("list/3/r").put(value);
  const cycle = { inner: {} };
  cycle.inner = cycle;
  /** @type {[(tx: Transaction) => unknown, ErrorCode, RegExp][]} */
  const cases = [
    [assign(NaN), "invalid", /the value is NaN/],
    [assign({ a: [0, undefined] }), "invalid", /the value at a\.1 is undefined/],
    [assign(Array(1)), "invalid", /undefined/],
    [assign(1n), "invalid", /a bigint/],
    [assign(new Date()), "invalid", /an instance of Date/],
    [assign(["\ud800"]), "invalid", /at 0 has a lone surrogate/],
    [assign({ "\udc00": 1 }), "invalid", /a key has a lone surrogate/],
    [assign(nested(101)), "invalid", /more than 100 deep/],
    [assign(cycle), "invalid", /contains itself/],
    [assign("x".repeat(1_000_000)), "too-large", /split it/],
    [(tx) => tx.counter("list/3/n").add(0.5), "invalid", /0.5 is not a 64-bit integer/],
    [(tx) => tx.max("list/3/n").raise(2n ** 63n), "invalid", /not a 64-bit integer/],
    [(tx) => tx.counter("list/3/").add(1), "invalid", /is no name/],
    [(tx) => tx.counter(/** @type {any} */ (7)).get(), "invalid", /expected a string/],
    [(tx) => tx.map("list/3/m").put("\ud800", 1), "invalid", /the key has a lone surrogate/],
    [(tx) => tx.counter("receipts/count").add(1), "denied", /receipts\/count/],
    [(tx) => tx.counter("secret").get(), "denied", /secret/],
    [async (tx) => tx.counter(await Promise.resolve("list/3/n")).add(1), "invalid", /is async/],
  ];
  for (const [run, code, message] of cases) {
    await assert.rejects(cache.transact((tx) => (tx.counter("list/3/n").add(1), run(tx))), error(code, message));
  }
  const thrown = new Error("own");
  await assert.rejects(cache.transact((tx) => (tx.counter("list/3/n").add(1), assert.fail(thrown))), thrown);
  const { value: late } = await cache.transact((tx) => ({
    tx,
    inner: cache.transact(() => {}).catch((reason) => reason),
  }));
  assert.throws(() => late.tx.counter("list/3/n").add(1), error("invalid", /after its function/));
  assert((await late.inner) instanceof CacheError);
  assert.deepEqual((await cache.transact((tx) => tx.names("list/3/"))).value, []);
  await (await cache.transact(assign(nested(100)))).durable();
});

test("the error for an invalid option names the option", async () => {
  /** @type {[object, ErrorCode, RegExp][]} */
  const cases = [
    [{ sites: "ws://127.0.0.1" }, "invalid", /option sites/],
    [{ token: undefined }, "invalid", /option token/],
    [{ disk: {} }, "invalid", /option disk/],
    [{ capacity: NaN }, "invalid", /option capacity/],
    [{ WebSocket: null }, "invalid", /package ws/],
    [{ disk: "ann" }, "disk", /object with load and save/],
  ];
  for (const [bad, code, message] of cases) {
    await assert.rejects(open({ ...ann, ...bad }), error(code, message));
  }
});

test("a listener gets the names in its scope, may miss, write and throw, and can unsubscribe", async (t) => {
  const cache = await openFor(t, ann);
  await (await cache.transact((tx) => ["list/4/a", "list/40"].map((name) => tx.counter(name).add(4)))).durable();
  const thrown = new Error("own");
  const reported = next(cache, "error");
  const unsubscribeThrowing = cache.on("list/4/", () => assert.fail(thrown));
  /** @type {unknown[]} */
  const calls = [];
  const end = cache.on("list/4/", (view, names) => {
    calls.push([names, view.counter("list/40")]);
    if (calls.length === 1) void cache.transact((tx) => ["list/4/b", "list/41"].map((name) => tx.counter(name).add(1)));
  });
  assert.equal(await reported, thrown);
  unsubscribeThrowing();
  await eventually(() => calls.length === 2);
  end();
  await (await cache.transact((tx) => tx.counter("list/4/c").add(1))).durable();
  assert.deepEqual(calls, [[["list/4/a"], 4], [["list/4/b"], 4]]);
});

test("a listener that had a cache miss while offline is called again when its scope changes", async (t) => {
  const cache = await openFor(t, ann);
  await cache.hold("list/13/");
  cache.disconnect();
  await cache.transact((tx) => tx.set("list/13/links").add("list/14"));
  const shown = shows(cache, "list/13/", (view) => view.set("list/13/links").map((link) => view.counter(String(link))));
  await waitForStatus(cache, (status) => status.offline);
  await cache.transact((tx) => tx.set("list/13/links").remove("list/14"));
  await shown;
});

test("a listener without read access gets an error, and is called once a token grants it", async (t) => {
  let token = await demo.token("user=ann&read=list/0/&write=list/0/");
  const cache = await openFor(t, { ...ann, token: () => token });
  const reported = next(cache, "error");
  const shown = shows(cache, "list/5/", () => true);
  assert.match(String(await reported), /no right to 'list\/5\/'/);
  token = ann.token;
  cache.reconnect();
  await shown;
});

test("a refused write is rolled back with its dependents, and later writes commit", async (t) => {
  let token = ann.token;
  const cache = await openFor(t, { ...ann, token: () => token });
  await cache.hold("list/6/");
  cache.disconnect();
  const refused = await cache.transact((tx) => (tx.counter("list/6/no").add(1), tx.set("list/6/yes").add("x")));
  const dependent = await cache.transact((tx) => tx.set("list/6/yes").remove("x"));
  const later = await cache.transact((tx) => tx.set("list/6/yes").add("y"));
  token = await demo.token("user=ann&read=list/&write=list/6/yes");
  const reported = next(cache, "refused");
  cache.connect();
  await later.durable();
  await assert.rejects(refused.durable(), error("refused", /'list\/6\/no', for lack of rights/));
  await assert.rejects(dependent.durable(), error("refused", /builds on/));
  assert.deepEqual((await reported).names, ["list/6/no", "list/6/yes"]);
  await shows(cache, "list/6/", (view) => view.counter("list/6/no") === 0 && String(view.set("list/6/yes")) === "y");
});

test("a call sees the writes before it, and needs a site", async (t) => {
  const cache = await openFor(t, bob);
  await cache.transact((tx) => tx.set("list/7/items").add("milk"));
  assert.deepEqual(await Promise.all([cache.call("checkout", "list/7/"), cache.call("checkout", "list/7/")]), [1, 2]);
  await shows(cache, "list/7/", (view) => {
    return view.set("list/7/items").length === 0 && view.counter("receipts/count") === 2;
  });
  await assert.rejects(cache.call("nothing"), CacheError);
  await assert.rejects(cache.call("checkout", NaN), error("invalid"));
  cache.disconnect();
  await assert.rejects(cache.call("checkout", "list/7/"), error("offline"));
});

test("a token that expires is renewed, and a failure to fetch one shows in the status", async (t) => {
  let requests = 0;
  let isDown = true;
  const token = () => {
    if (isDown) return Promise.reject(new Error("signed out"));
    requests += 1;
    return demo.token(requests === 1 ? "user=ann&seconds=3" : "user=ann");
  };
  const cache = await openFor(t, { ...ann, token });
  await waitForStatus(cache, (status) => status.offline && status.siteProblem?.includes("signed out"));
  isDown = false;
  await eventually(() => requests > 1);
  await (await cache.transact((tx) => tx.counter("list/8/n").add(1))).durable();
});

test("nothing counts as saved or is sent before the disk has it, and a failed save is retried", async (t) => {
  const disk = new MemoryDisk();
  const cache = await openFor(t, { ...ann, disk });
  await waitForStatus(cache, (status) => status.site && status.saved);
  disk.gate = () => Promise.reject(new Error("no space"));
  const commit = await cache.transact((tx) => tx.counter("list/9/n").add(1));
  let isSaved = false;
  void commit.saved().then(() => (isSaved = true));
  await waitForStatus(cache, (status) => status.diskProblem === "no space");
  await cache.hold("list/9/");
  assert.deepEqual([isSaved, cache.status.unsent], [false, 1]);
  disk.gate = () => Promise.resolve();
  await commit.durable();
  assert.deepEqual([isSaved, cache.status.diskProblem], [true, null]);
});

test("closing saves, rejects pending waits, and reports a disk failure", async (t) => {
  const disk = new MemoryDisk();
  const cache = await openFor(t, { ...ann, disk });
  const doc = await cache.text("list/10/note");
  cache.disconnect();
  const commit = await cache.transact((tx) => tx.counter("list/10/n").add(1));
  const waiting = assert.rejects(commit.durable(), error("closed"));
  doc.getText().insert(0, "last words");
  await Promise.all([cache.close(), waiting]);
  await commit.saved();
  assert(doc.isDestroyed);
  await assert.rejects(cache.transact(() => {}), error("closed"));

  const again = await open({ ...ann, disk });
  again.disconnect();
  assert.equal((await again.text("list/10/note")).getText().toJSON(), "last words");
  disk.gate = () => Promise.reject(new Error("no space"));
  await again.transact((tx) => tx.counter("list/10/n").add(1));
  await assert.rejects(again.close(), error("disk", /no space/));
});

test("edits are merged, split to fit transactions, and reach all documents of a name", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const name = "list/11/note";
  const [doc, twin, remoteDoc] = await Promise.all([writer.text(name), writer.text(name), reader.text(name)]);
  assert.notEqual(doc.clientID, twin.clientID);
  writer.disconnect();
  for (let at = 0; at < 100; at += 1) await Promise.resolve(doc.getText().insert(at, "a"));
  assert.equal(writer.status.unsent, 1);
  await waitForStatus(writer, (status) => status.unsent === 2);
  for (let at = 0; at < 12; at += 1) doc.getText().insert(0, "b".repeat(100_000));
  doc.destroy();
  writer.connect();
  await eventually(() => [twin, remoteDoc].every((other) => other.getText().length === 1_200_100));

  twin.getText().insert(0, "c".repeat(1_000_000));
  await eventually(() => remoteDoc.getText().length === 2_200_100);
});

test("an observer that throws and an invalid update leave the cache working", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const [doc, remoteDoc] = await Promise.all([writer.text("list/12/note"), reader.text("list/12/note")]);
  const thrown = new Error("own");
  const reported = next(reader, "error");
  const fail = () => assert.fail(thrown);
  remoteDoc.getText().observe(fail);
  doc.getText().insert(0, "a");
  assert.equal(await reported, thrown);
  remoteDoc.getText().unobserve(fail);

  // Client 5 writes "x" after its own character 7, which it has not written.
  const bad = Uint8Array.of(1, 1, 5, 0, 0x84, 5, 7, 1, 120, 0);
  assert.throws(() => Y.applyUpdate(new Y.Doc(), bad));
  const refusal = next(writer, "refused");
  doc.emit("update", [bad, null, doc, /** @type {any} */ (null)]);
  assert.equal((await refusal).error.code, "invalid");
  (await writer.text("list/12/note")).getText().insert(1, "b");
  await eventually(() => remoteDoc.getText().toJSON() === "ab");
});

test("a reader skips an update that Yjs cannot apply, and applies the next", async (t) => {
  const writer = await openFor(t, ann);
  const reader = await openFor(t, bob);
  const [doc, remoteDoc] = await Promise.all([writer.text("list/15/note"), reader.text("list/15/note")]);
  // Sites refuse the updates that are known to do this, so the document is made to fail once.
  const { get } = remoteDoc;
  remoteDoc.get = () => {
    remoteDoc.get = get;
    throw new Error("cannot integrate");
  };
  const reported = next(reader, "error");
  doc.getText("lost").insert(0, "a");
  assert.match(String(await reported), /an update of the text 'list\/15\/note' was skipped \(cannot integrate\)/);
  (await writer.text("list/15/note")).getText().insert(0, "b");
  await eventually(() => remoteDoc.getText().toJSON() === "b");
});

test("with a disk that keeps failing, writes are sent while online, and fail loudly while offline", async (t) => {
  const disk = new MemoryDisk();
  const cache = await openFor(t, { ...ann, disk });
  await waitForStatus(cache, (status) => status.site && status.saved);
  disk.gate = () => Promise.reject(new Error("no space"));
  const add = () => cache.transact((tx) => tx.counter("list/16/n").add(1));
  await (await add()).durable();
  const unsent = add();
  cache.disconnect();
  await assert.rejects((await unsent).saved(), error("disk", /no space/));
  await assert.rejects((await unsent).durable(), error("disk", /no space/));
  await assert.rejects(add(), error("disk", /no space/));
  disk.gate = () => Promise.resolve();
  await waitForStatus(cache, (status) => status.saved);
  cache.connect();
  await (await unsent).durable();
});
