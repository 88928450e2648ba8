// Live documents with a real site: unusual content, large pastes, and edits that are refused.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, test } from "node:test";
import * as Y from "yjs";
import { MemoryDisk, next, openFor, waitForStatus } from "./support/caches.js";
import { eventually, startDemo } from "./support/processes.js";

/** @import { TestContext } from "node:test" */
/** @import { Cache, Events, Options } from "flexlog-cache" */

const demo = await startDemo(1);
after(() => demo.kill());
const token = await demo.token("user=ann");

/**
 * @param {TestContext} t
 * @param {Partial<Options>} [options]
 */
const openCache = (t, options) => openFor(t, { sites: [demo.sites[0]], token, ...options });

/** @param {Cache} cache */
const untilDurable = (cache) => waitForStatus(cache, (status) => status.saved && status.undurable === 0);

/** @param {Y.Doc} doc */
const untilDestroyed = (doc) => new Promise((resolve) => doc.on("destroy", resolve));

test("unusual but valid content, written offline, arrives with all later edits", async (t) => {
  const cache = await openCache(t);
  const doc = await cache.text("list/1/unusual");
  cache.disconnect();
  const deep = Array.from({ length: 300 }).reduce((inner) => [inner], 1);
  doc.getText().insert(0, "Hello.", { comment: { preview: "Good 😀".slice(0, 6), deep } });
  doc.getMap("map").set("values", [1250n, undefined, NaN, deep]);
  await waitForStatus(cache, (status) => status.saved);
  doc.getText().insert(6, " More.");
  cache.connect();
  await untilDurable(cache);

  const copy = await (await openCache(t)).text("list/1/unusual");
  assert.deepEqual(copy.getText().toDelta(), doc.getText().toDelta());
  assert.deepEqual(copy.getMap("map").toJSON(), doc.getMap("map").toJSON());
});

test("large pastes keep the document open, survive a reload offline, and reach an open document", async (t) => {
  const name = "list/1/pastes";
  const disk = new MemoryDisk();
  const [cache, reader] = await Promise.all([openCache(t, { disk }), openCache(t)]);
  const [doc, copy] = await Promise.all([cache.text(name), reader.text(name)]);
  const picture = new Uint8Array(randomBytes(1_200_000));
  doc.getMap("map").set("picture", picture);
  await eventually(() => copy.getMap("map").has("picture"));
  assert.deepEqual(copy.getMap("map").get("picture"), picture);

  cache.disconnect();
  doc.getText().insert(0, "0123456789".repeat(300_000));
  // Together these exceed the limit of a transaction.
  for (const digit of "12345678") doc.getText().insert(0, digit.repeat(200_000));
  await waitForStatus(cache, (status) => status.saved);
  assert.equal(doc.isDestroyed, false);
  await cache.close();

  await untilDurable(await openCache(t, { disk }));
  await eventually(() => copy.getText().length === doc.getText().length);
  assert.ok(copy.getText().toJSON() === doc.getText().toJSON());
});

test("a paste above the limit of an object is returned with advice, and earlier edits stay", async (t) => {
  const cache = await openCache(t);
  const doc = await cache.text("list/1/huge");
  const refused = next(cache, "refused");
  doc.getText().insert(0, "before");
  doc.getMap("map").set("film", new Uint8Array(32 << 20));
  doc.getText().insert(6, " after");
  const { error, writes } = await refused;
  assert.equal(error.code, "too-large");
  assert.match(error.message, /'list\/1\/huge'.*insert something smaller/);
  assert.equal(writes.length, 2);
  assert.equal(doc.getText().toJSON(), "before after");
  assert.equal((await cache.text("list/1/huge")).getText().toJSON(), "before");
});

test("an edit that Yjs cannot encode destroys the document, so later edits are not silently lost", async (t) => {
  const cache = await openCache(t);
  const doc = await cache.text("list/1/bigint");
  const refused = next(cache, "refused");
  doc.getText().insert(0, "before");
  assert.throws(() => doc.getText().format(0, 6, { cents: 1n }), TypeError);
  assert.match((await refused).error.message, /only JSON into format attributes/);
  assert.equal(doc.isDestroyed, true);
  assert.deepEqual((await cache.text("list/1/bigint")).getText().toDelta(), [{ insert: "before" }]);
});

test("after write access is revoked, both the destroyed document and the events have every edit", async (t) => {
  const name = "list/2/note";
  let current = token;
  const cache = await openCache(t, { token: () => current });
  /** @type {Events["refused"]["writes"]} */
  const writes = [];
  cache.addEventListener("refused", ({ detail }) => writes.push(...detail.writes));
  const doc = await cache.text(name);
  doc.getText().insert(0, "kept");
  await untilDurable(cache);
  cache.disconnect();
  doc.getText().insert(4, ", committed");
  await waitForStatus(cache, (status) => status.saved);
  current = await demo.token("user=ann&read=list/&write=list/0/");

  // The user keeps typing until the document is destroyed, so the last edits are not committed.
  const type = () => doc.getText().insert(doc.getText().length, ".");
  const typing = setInterval(type, 1);
  t.after(() => clearInterval(typing));
  doc.on("destroy", () => clearInterval(typing));
  type();
  const destroyed = untilDestroyed(doc);
  cache.connect();
  await destroyed;
  await untilDurable(cache);

  const lastSeen = doc.getText().toJSON();
  assert.match(lastSeen, /^kept, committed\.+$/);
  const reopened = await cache.text(name);
  assert.equal(reopened.getText().toJSON(), "kept");
  const rebuilt = new Y.Doc();
  Y.applyUpdate(rebuilt, Y.encodeStateAsUpdate(reopened));
  for (const write of writes) if (write.type === "text") Y.applyUpdate(rebuilt, write.update);
  assert.equal(rebuilt.getText().toJSON(), lastSeen);
});

test("another user's token destroys documents and fails listeners, until the owner's is back", async (t) => {
  let current = token;
  const cache = await openCache(t, { token: () => current });
  const destroyed = untilDestroyed(await cache.text("list/1/private"));
  let calls = 0;
  cache.on("list/1/private", () => void calls++);
  await eventually(() => calls === 1);

  current = await demo.token("user=bob");
  const failure = next(cache, "error");
  cache.reconnect();
  await destroyed;
  assert.match(String(await failure), /no right/);
  assert.equal(calls, 1);

  current = token;
  cache.reconnect();
  await eventually(() => calls > 1);
});

/** @param {Y.Doc} doc */
const paragraphsOf = (doc) => /** @type {Y.Array<Y.Text>} */ (doc.getArray("paragraphs"));

/**
 * @param {Y.Array<Y.Text>} paragraphs
 * @param {number} length
 */
const untilLength = (paragraphs, length) =>
  new Promise((resolve) => paragraphs.observe(() => paragraphs.length === length && resolve(length)));

/**
 * Returns the paragraphs of each text that a cache hands back from now on.
 *
 * @param {Cache} cache
 */
function recordLosses(cache) {
  /** @type {unknown[]} */
  const losses = [];
  cache.addEventListener("lost", ({ detail }) => {
    const draft = new Y.Doc();
    for (const update of detail.updates) Y.applyUpdate(draft, update);
    losses.push(paragraphsOf(draft).toJSON());
  });
  return losses;
}

for (const deleted of ["the text", "its paragraph", "another paragraph"]) {
  // The site sends a short text's missed writes, and a long one whole, once it is merged.
  for (const length of [1, 200_000]) {
    test(`offline typing is handed back only if it is lost, when ${deleted} is deleted (${length})`, async (t) => {
      const name = `list/3/${deleted}/${length}`;
      const disk = new MemoryDisk();
      const [writer, deleter] = await Promise.all([openCache(t, { disk }), openCache(t)]);
      const paragraphs = paragraphsOf(await writer.text(name));
      paragraphs.push([new Y.Text("Plan: "), new Y.Text("x".repeat(length))]);
      await untilDurable(writer);
      writer.disconnect();
      paragraphs.get(0).insert(6, "an hour of work");
      await writer.close();
      if (deleted === "the text") await deleter.transact((tx) => tx.delete(name));
      else paragraphsOf(await deleter.text(name)).delete(deleted === "its paragraph" ? 0 : 1);
      await untilDurable(deleter);

      const reloaded = await openCache(t, { disk });
      const losses = recordLosses(reloaded);
      await untilDurable(reloaded);
      assert.deepEqual(losses, deleted === "another paragraph" ? [] : [["Plan: an hour of work", "x".repeat(length)]]);
    });
  }
}

for (const before of [[], ["Plan"]]) {
  for (const state of ["open", "uncommitted", "reloaded", "durable"]) {
    test(`a new paragraph is handed back when its text is deleted (${before.length} before, ${state})`, async (t) => {
      const name = `list/9/${before.length}/${state}`;
      const disk = new MemoryDisk();
      let writer = await openCache(t, { disk });
      const deleter = await openCache(t);
      if (before.length > 0) paragraphsOf(await writer.text(name)).push(before.map((words) => new Y.Text(words)));
      const doc = await writer.text(name);
      await untilDurable(writer);
      await deleter.hold(name);

      if (state === "uncommitted") {
        // An edit without content starts a batch, which never ends without its timer.
        const timers = t.mock.method(globalThis, "setTimeout", () => 0);
        doc.transact(() => {
          paragraphsOf(doc).insert(0, [new Y.Text()]);
          paragraphsOf(doc).delete(0);
        });
        timers.mock.restore();
        deleter.disconnect();
        await Promise.resolve();
      } else {
        (state === "durable" ? deleter : writer).disconnect();
      }
      paragraphsOf(doc).push([new Y.Text("an hour of work")]);
      if (state === "durable") await untilDurable(writer);
      if (state === "reloaded") await writer.close();
      await deleter.transact((tx) => tx.delete(name));
      let losses = recordLosses(writer);
      deleter.connect();
      await untilDurable(deleter);

      if (state === "reloaded") {
        writer = await openCache(t, { disk });
        losses = recordLosses(writer);
      }
      writer.connect();
      await eventually(() => doc.isDestroyed && losses.length > 0);
      await untilDurable(writer);
      assert.deepEqual(losses, [[...before, "an hour of work"]]);
    });
  }
}

/**
 * Writes enough to another name that the disk gets a new checkpoint.
 *
 * @param {Cache} cache
 * @param {MemoryDisk} disk
 */
async function checkpoint(cache, disk) {
  const [old] = disk.saves;
  while (disk.saves[0] === old) {
    await cache.transact((tx) => tx.register("list/6/filler").put("x".repeat(50_000)));
    await untilDurable(cache);
  }
}

for (const deleted of ["the text", "its paragraph"]) {
  for (const site of ["unmerged", "merged"]) {
    for (const isSeen of [false, true]) {
      const title = `durable typing from before a reload is handed back unless seen, when ${deleted} is deleted`;
      test(`${title} (${site}, ${isSeen ? "seen" : "unseen"})`, async (t) => {
        const name = `list/6/${deleted}/${site}/${isSeen}`;
        const [disk, readerDisk] = [new MemoryDisk(), new MemoryDisk()];
        const [writer, deleter] = await Promise.all([openCache(t, { disk }), openCache(t)]);
        const mine = paragraphsOf(await writer.text(name));
        const doc = await deleter.text(name);
        mine.push([new Y.Text("Plan: ")]);
        await untilLength(paragraphsOf(doc), 1);
        if (!isSeen) deleter.disconnect();
        mine.get(0).insert(6, "more");
        await checkpoint(writer, disk);
        const reader = await openCache(t, { disk: readerDisk });
        await reader.hold(name);
        await Promise.all([writer.close(), reader.close()]);
        if (isSeen) await eventually(() => paragraphsOf(doc).get(0).length === 10);

        if (deleted === "the text") await deleter.transact((tx) => tx.delete(name));
        else paragraphsOf(doc).delete(0);
        deleter.connect();
        await untilDurable(deleter);
        if (site === "merged") await mergeAtSite(t, name);

        for (const own of [disk, readerDisk]) {
          const reloaded = await openCache(t, { disk: own });
          const losses = recordLosses(reloaded);
          await waitForStatus(reloaded, (status) => status.site);
          assert.deepEqual(losses, own === disk && !isSeen ? [["Plan: more"]] : []);
        }
      });
    }
  }
}

for (const history of ["an eviction", "an eviction and a return", "300 other documents", "a second deletion"]) {
  for (const site of ["unmerged", "merged"]) {
    test(`lost typing is reported once after ${history} (${site})`, async (t) => {
      const name = `list/8/${history}/${site}`;
      const disk = new MemoryDisk();
      const capacity = history.includes("eviction") ? 0 : 512;
      const [writer, deleter] = await Promise.all([openCache(t, { disk, capacity }), openCache(t)]);
      /** @param {Cache} cache */
      const shrink = (cache) => cache.transact((tx) => tx.counter(`${name}/other`).get());
      const doc = await writer.text(name);
      paragraphsOf(doc).push([new Y.Text("Plan: ")]);
      await untilDurable(writer);
      await deleter.hold(name);
      deleter.disconnect();
      paragraphsOf(doc).get(0).insert(6, "more");
      doc.destroy();
      if (history === "300 other documents") {
        const updates = Array.from({ length: 300 }, () => {
          const other = new Y.Doc();
          other.getText("title").insert(0, "x");
          return Y.encodeStateAsUpdate(other);
        });
        Y.applyUpdate(await writer.text(name), Y.mergeUpdates(updates));
      }
      await untilDurable(writer);
      await shrink(writer);
      await checkpoint(writer, disk);
      if (history === "an eviction and a return") await writer.hold(name);
      await writer.close();

      // A site merges a deleted text at once, so only a paragraph's content can still be there after an eviction.
      if (history === "an eviction") paragraphsOf(await deleter.text(name)).delete(0);
      else await deleter.transact((tx) => tx.delete(name));
      deleter.connect();
      await untilDurable(deleter);
      if (history === "a second deletion") await (await deleter.transact((tx) => tx.delete(name))).durable();
      if (site === "merged") await mergeAtSite(t, name);

      const content = history === "an eviction" && site === "merged" ? [] : ["Plan: more"];
      for (const expected of [[content], []]) {
        const reloaded = await openCache(t, { disk, capacity });
        const losses = recordLosses(reloaded);
        await waitForStatus(reloaded, (status) => status.site);
        const opened = await reloaded.text(name);
        assert.equal(paragraphsOf(opened).length, 0);
        opened.destroy();
        await shrink(reloaded);
        await checkpoint(reloaded, disk);
        await reloaded.close();
        assert.deepEqual(losses, expected);
      }
    });
  }
}

/**
 * Adds and deletes content until the site has merged a text, and so sends it whole to returning caches.
 *
 * @param {TestContext} t
 * @param {string} name
 */
async function mergeAtSite(t, name) {
  const cache = await openCache(t);
  const doc = await cache.text(name);
  doc.gc = false;
  doc.transact(() => {
    doc.getMap("map").set("filler", randomBytes(1 << 19).toString("hex"));
    doc.getMap("map").delete("filler");
  });
  await untilDurable(cache);
  await eventually(async () => {
    const disk = new MemoryDisk();
    const probe = await openCache(t, { disk });
    await probe.hold(name);
    await probe.close();
    return disk.saves.every((save) => save.length < 10_000);
  });
}

for (const deleted of ["the text", "its paragraph", "another paragraph", "its paragraph in another document"]) {
  test(`uncommitted typing is handed back only if it is lost, when ${deleted} is deleted`, async (t) => {
    const name = `list/7/${deleted}`;
    const writer = await openCache(t);
    const deleter = deleted.endsWith("document") ? writer : await openCache(t);
    const losses = recordLosses(writer);
    const doc = await writer.text(name);
    const mine = paragraphsOf(doc);
    const theirs = paragraphsOf(await deleter.text(name));
    // The first edit is committed at once, and starts a batch, which never ends without its timer.
    const timers = t.mock.method(globalThis, "setTimeout", () => 0);
    mine.push([new Y.Text(), new Y.Text("other")]);
    timers.mock.restore();
    await untilLength(theirs, 2);
    mine.get(0).insert(0, "last words");

    const arrived = Promise.race([untilLength(mine, 1), untilDestroyed(doc)]);
    if (deleted === "the text") await deleter.transact((tx) => tx.delete(name));
    else theirs.delete(deleted === "another paragraph" ? 1 : 0);
    await arrived;
    doc.destroy();
    await untilDurable(writer);
    assert.deepEqual(losses, deleted === "another paragraph" ? [] : [["last words", "other"]]);
  });
}

test("a connected writer gets typing back only if the deleter of its paragraph had not seen it", async (t) => {
  const [writer, deleter] = await Promise.all([openCache(t), openCache(t)]);
  const losses = [writer, deleter].map(recordLosses);
  const mine = paragraphsOf(await writer.text("list/5/online"));
  const theirs = paragraphsOf(await deleter.text("list/5/online"));
  for (const [seen = "", unseen = ""] of [["Plan: ", ""], ["Plan: ", "more"], ["", "first words"]]) {
    mine.push([new Y.Text(seen)]);
    await untilLength(theirs, 1);
    deleter.disconnect();
    mine.get(0).insert(seen.length, unseen);
    await untilDurable(writer);
    theirs.delete(0);
    deleter.connect();
    await Promise.all([untilLength(mine, 0), untilDurable(deleter)]);
  }
  assert.deepEqual(losses, [[["Plan: more"], ["first words"]], []]);
});

test("durable typing is handed back only if the deleter had not seen it", async (t) => {
  const [writer, deleter] = await Promise.all([openCache(t), openCache(t)]);
  const losses = [writer, deleter].map(recordLosses);
  for (const name of ["list/4/seen", "list/4/unseen"]) {
    const doc = await writer.text(name);
    paragraphsOf(doc).push([new Y.Text("Plan: ")]);
    await untilDurable(writer);
    await deleter.hold(name);
    deleter.disconnect();
    if (name.endsWith("unseen")) paragraphsOf(doc).get(0).insert(6, "more");
    await untilDurable(writer);
    await deleter.transact((tx) => tx.delete(name));
    deleter.connect();
    await Promise.all([untilDestroyed(doc), untilDurable(deleter)]);
  }
  assert.deepEqual(losses, [[["Plan: more"]], []]);
});
