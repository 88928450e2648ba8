// The disk in a browser: reloads, tabs, users, and disks that cannot be used.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, test } from "node:test";
import { build } from "esbuild";
import { launch, profile, serve, visit } from "./support/browser.js";
import { openFor, shows } from "./support/caches.js";
import { eventually, folder, PACKAGE, startDemo } from "./support/processes.js";

/** @import { BrowserContext, Page } from "playwright-core" */

const bundles = folder();
const [demo, browser, origin] = await Promise.all([
  startDemo(),
  launch(),
  serve(bundles, PACKAGE),
  build({ bundle: true, format: "esm", outdir: bundles, absWorkingDir: PACKAGE, entryPoints: { yjs: "yjs" } }),
]);
after(() => Promise.all([demo.kill(), browser.close()]));
const url = `${origin}tests/support/page.html`;
const ann = { sites: demo.sites, token: await demo.token("user=ann"), disk: "ann" };
const bob = { sites: demo.sites, token: await demo.token("user=bob"), disk: "bob" };

/**
 * @param {Page} page
 * @param {typeof ann} options
 */
async function start(page, options, isOffline = false) {
  await page.evaluate((given) => begin(given.options, given.isOffline), { options, isOffline });
  return page;
}

/**
 * @param {BrowserContext} context
 * @param {typeof ann} options
 */
const tab = async (context, options, isOffline = false) => start(await visit(context, url), options, isOffline);

/**
 * Waits until all is durable and on the disk.
 *
 * @param {Page} page
 */
const settles = (page) => page.waitForFunction(() => cache.status.undurable === 0 && cache.status.saved, null, { polling: 20 });

/** @param {Page} page */
const parts = async (page) => (await page.evaluate(() => stored("ann", "parts"))).length;

test("a reload while offline keeps objects and unsent writes, which apply once", async (t) => {
  const page = await tab(await profile(t, browser), ann);
  await page.evaluate(() => cache.hold("list/1/").then(() => count("list/1/n", 1)));
  await settles(page);
  await page.evaluate(() => cache.disconnect());
  for (const [by, sum, unsent] of /** @type {const} */ ([[10, 11, 1], [100, 111, 2]])) {
    await page.evaluate((n) => count("list/1/n", n), by);
    await page.reload();
    await start(page, ann, true);
    assert.deepEqual(await page.evaluate(async () => [await counter("list/1/n"), cache.status.unsent]), [sum, unsent]);
  }
  assert.equal(await parts(page), 1);
  // Once more while they are in flight.
  await page.evaluate(() => cache.connect());
  await page.waitForFunction(() => cache.status.site, null, { polling: 1 });
  await page.reload();
  await settles(await start(page, ann));
  assert.equal(await page.evaluate(() => counter("list/1/n")), 111);
});

test("tabs see each other's writes offline, in listeners, texts and new tabs", async (t) => {
  const context = await profile(t, browser);
  const [first, second] = [await tab(context, ann), await tab(context, ann)];
  await second.evaluate(() => cache.hold("list/2/"));
  await second.evaluate(() => cache.disconnect());
  for (const page of [first, second]) {
    await page.waitForFunction(() => cache.status.offline);
    await page.evaluate(async () => {
      cache.on("list/2/", (view) => void (self.shown = view.counter("list/2/n")));
      self.doc = await cache.text("list/2/note");
    });
  }
  await Promise.all([first, second].map((page) => page.evaluate(() => count("list/2/n", 1))));
  await first.evaluate(() => doc.getText().insert(0, "a"));
  await second.waitForFunction(() => doc.getText().toJSON() === "a");
  await second.evaluate(() => doc.getText().insert(1, "b"));
  for (const page of [first, second]) {
    await page.waitForFunction(() => shown === 2 && doc.getText().toJSON() === "ab" && cache.status.saved);
  }
  const third = await tab(context, ann, true);
  for (const page of [first, second]) await page.close();
  await third.evaluate(() => count("list/2/n", 10));
  await third.reload();
  await start(third, ann, true);
  assert.deepEqual(await third.evaluate(async () => [await counter("list/2/n"), cache.status.unsent]), [12, 5]);
  await third.evaluate(() => cache.connect());
  await settles(third);
  assert.deepEqual([await third.evaluate(() => counter("list/2/n")), await parts(third)], [12, 1]);
});

/**
 * Opens a text as `doc`, and keeps in `lost` what is handed back.
 *
 * @param {Page} page
 * @param {string} name
 */
const openNote = (page, name) =>
  page.evaluate(async (text) => {
    const Y = await import("yjs");
    cache.addEventListener("lost", ({ detail }) => {
      const draft = new Y.Doc();
      for (const update of detail.updates) Y.applyUpdate(draft, update);
      self.lost = draft.getArray().toJSON().join();
    });
    self.doc = await cache.text(text);
  }, name);

/** @param {Page} page */
const addParagraph = (page) => page.evaluate(async () => doc.getArray().push([new (await import("yjs")).Text()]));

/** @param {Page} page */
const typeWords = (page) =>
  page.evaluate(() => /** @type {import("yjs").Text} */ (doc.getArray().get(0)).insert(0, "words"));

for (const role of ["leader", "follower"]) {
  test(`a ${role} gets uncommitted typing back when another tab deletes its paragraph`, async (t) => {
    const context = await profile(t, browser);
    const [first, second] = [await tab(context, ann), await tab(context, ann)];
    const [writer, deleter] = role === "leader" ? [first, second] : [second, first];
    for (const page of [first, second]) await openNote(page, `list/lost/${role}`);
    // Without its timer, the batch that the paragraph starts never ends.
    await writer.evaluate(async () => {
      const { Text } = await import("yjs");
      const { setTimeout } = self;
      Object.assign(self, { setTimeout: () => 0 });
      doc.getArray().push([new Text()]);
      Object.assign(self, { setTimeout });
    });
    await deleter.waitForFunction(() => doc.getArray().length === 1);
    await typeWords(writer);
    await deleter.evaluate(() => doc.getArray().delete(0));
    await writer.waitForFunction(() => self.lost === "words");
  });
}

test("a reloaded follower gets durable typing back", async (t) => {
  const name = "list/lost/reloaded";
  const context = await profile(t, browser);
  await tab(context, ann);
  const [writer, deleter] = [await tab(context, ann), await tab(context, bob)];
  for (const page of [writer, deleter]) await openNote(page, name);
  await addParagraph(writer);
  await deleter.waitForFunction(() => doc.getArray().length === 1);
  await deleter.evaluate(() => cache.disconnect());
  await typeWords(writer);
  await settles(writer);
  await writer.reload();
  await openNote(await start(writer, ann), name);
  await deleter.evaluate(() => doc.getArray().delete(0));
  await deleter.evaluate(() => cache.connect());
  await writer.waitForFunction(() => self.lost === "words");
});

test("tabs and a worker share one connection for holds, calls and presence", async (t) => {
  const context = await profile(t, browser);
  const [leader, follower] = [await tab(context, ann), await tab(context, ann)];
  await follower.evaluate(async () => {
    await (await cache.transact((tx) => tx.set("list/11/items").add("milk"))).durable();
    await cache.call("checkout", "list/11/");
  });
  assert.deepEqual(await follower.evaluate(async () => (await cache.transact((tx) => tx.set("list/11/items").get())).value), []);

  const outside = (await openFor(t, { ...bob, disk: undefined })).presence("list/11/note");
  outside.set("outside");
  await leader.evaluate(() => (self.own = cache.presence("list/11/note")).set("leader"));
  await follower.evaluate(() => (self.own = cache.presence("list/11/note")).set("follower"));
  await follower.waitForFunction(() => String(own.get().map((peer) => peer.state).toSorted()) === "leader,outside");
  await eventually(() => outside.get().length === 2);
  await eventually(async () => (await leader.evaluate(() => openSockets())) + (await follower.evaluate(() => openSockets())) === 1);
  await follower.close();
  await eventually(() => outside.get().length === 1);

  await leader.evaluate(async (options) => {
    const source = `const { open } = await import("${location.origin}/js/index.js");
      const cache = await open(${JSON.stringify(options)});
      await (await cache.transact((tx) => tx.counter("list/11/n").add(3))).durable();
      postMessage(null);`;
    const worker = new Worker(URL.createObjectURL(new Blob([source], { type: "text/javascript" })), { type: "module" });
    await new Promise((resolve) => worker.addEventListener("message", resolve));
  }, ann);
  assert.equal(await leader.evaluate(() => counter("list/11/n")), 3);
});

test("a follower takes over from a frozen leader, whose unsaved write applies once when it resumes", async (t) => {
  const context = await profile(t, browser);
  const [frozen, other] = [await tab(context, ann), await tab(context, ann)];
  await other.evaluate(() => cache.hold("list/12/"));
  const tools = await context.newCDPSession(frozen);
  await tools.send("Debugger.enable");
  const paused = new Promise((resolve) => tools.once("Debugger.paused", resolve));
  const resumed = frozen.evaluate(() => {
    const saved = count("list/12/n", 1);
    // oxlint-disable-next-line no-debugger -- it freezes the tab
    debugger;
    return saved;
  });
  await paused;
  await other.evaluate(async () => (await cache.transact((tx) => tx.counter("list/12/n").add(10))).durable());
  await tools.send("Debugger.resume");
  await resumed;
  for (const page of [frozen, other]) {
    await eventually(() => page.evaluate(async () => (await counter("list/12/n")) === 11 && cache.status.undurable === 0));
  }
  await eventually(async () => (await frozen.evaluate(() => openSockets())) + (await other.evaluate(() => openSockets())) === 1);
});

test("a follower and a leader close while another tab writes without a pause", async (t) => {
  const context = await profile(t, browser);
  const [leader, follower, writer] = [await tab(context, ann), await tab(context, ann), await tab(context, ann)];
  await writer.evaluate(() => cache.hold("list/17/"));
  const writing = await writer.evaluateHandle(() => {
    const state = { adds: 0, timer: setInterval(() => void count("list/17/n", 1).then(() => (state.adds += 1)), 5) };
    return state;
  });
  await writer.waitForFunction((state) => state.adds > 0, writing, { polling: 20 });
  for (const page of [follower, leader]) await page.evaluate(() => count("list/17/n", 1).then(() => cache.close()));
  await writing.evaluate((state) => clearInterval(state.timer));
  await settles(writer);
  assert.equal(await writer.evaluate(() => counter("list/17/n")), (await writing.evaluate((state) => state.adds)) + 2);
});

test("a leader that freezes during a read does not block the disk", async (t) => {
  const context = await profile(t, browser);
  const [frozen, other] = [await tab(context, ann, true), await tab(context, ann, true)];
  const tools = await context.newCDPSession(frozen);
  await tools.send("Debugger.enable");
  const paused = new Promise((resolve) => tools.once("Debugger.paused", resolve));
  // A leader reads periodically, to find abandoned parts. `reconnect` makes sure that this tab leads.
  await frozen.evaluate(() => {
    const { getAll } = IDBObjectStore.prototype;
    IDBObjectStore.prototype.getAll = function (/** @type {Parameters<typeof getAll>} */ ...query) {
      IDBObjectStore.prototype.getAll = getAll;
      queueMicrotask(() => {
        // oxlint-disable-next-line no-debugger -- it freezes the tab
        debugger;
      });
      return getAll.apply(this, query);
    };
    setTimeout(() => cache.reconnect());
  });
  await paused;
  await other.evaluate(() => void count("list/19/n", 1));
  await other.waitForFunction(() => cache.status.unsent === 1 && cache.status.saved, null, { polling: 20 });
  await tools.send("Debugger.resume");
});

test("a leader whose clock was set back yields to a follower of a later term", async (t) => {
  const context = await profile(t, browser);
  const frozen = await tab(context, ann, true);
  const tools = await context.newCDPSession(frozen);
  await tools.send("Debugger.enable");
  const paused = new Promise((resolve) => tools.once("Debugger.paused", resolve));
  const resumed = frozen.evaluate("debugger");
  await paused;
  const late = await visit(context, url);
  await late.evaluate(() => void (Date.now = () => 1000));
  await start(late, ann, true);
  await tools.send("Debugger.resume");
  await resumed;
  for (const page of [frozen, late]) await page.evaluate(() => count("list/18/n", 1));
  for (const page of [frozen, late]) await page.waitForFunction(() => cache.status.unsent === 2, null, { polling: 20 });
});

test("a tab with another user's token is locked out, and the owner's tab continues", async (t) => {
  const context = await profile(t, browser);
  const owner = await tab(context, ann);
  await owner.evaluate(() => cache.hold("list/13/"));
  const stranger = await tab(context, { ...bob, disk: "ann" });
  await stranger.waitForFunction(() => cache.status.siteProblem?.includes("the token is of 'bob'"));
  await owner.evaluate(async () => (await cache.transact((tx) => tx.counter("list/13/n").add(1))).durable());
  assert.match(await stranger.evaluate(() => failure(counter("list/13/n"))), /^denied/);
});

test("the parts of tabs that had one each are merged offline", async (t) => {
  const context = await profile(t, browser);
  const page = await tab(context, ann, true);
  await page.evaluate(async (options) => {
    await cache.close();
    for (const [id, by] of /** @type {const} */ ([["one", 1], ["two", 10]])) {
      await begin({ ...options, disk: separatePart("ann", id) });
      await Promise.all([cache.hold("list/14/"), cache.hold(`list/14-${id}/`)]);
      cache.disconnect();
      await count("list/14/n", by);
      await cache.close();
    }
  }, ann);
  await start(page, ann, true);
  const read = () => page.evaluate(() => Promise.all(["list/14/n", "list/14-one/n", "list/14-two/n"].map(counter)));
  assert.deepEqual(await read(), [11, 0, 0]);
  await eventually(async () => (await parts(page)) === 1);
  await page.evaluate(() => cache.connect());
  await settles(page);
  assert.deepEqual(await read(), [11, 0, 0]);
});

test("a leftover part whose text has changed waits for a site, and hands its typing back", async (t) => {
  const name = "list/lost/leftover";
  const page = await visit(await profile(t, browser), url);
  await start(page, ann);
  await openNote(page, name);
  await addParagraph(page);
  await settles(page);
  await page.evaluate(async ({ options, text }) => {
    // The part is written last, so that no leader collects it before the deletion.
    const part = separatePart("ann", "left");
    /** @type {Parameters<typeof part.save>[]} */
    const saves = [];
    const other = await flexlog.open({ ...options, disk: { ...part, save: async (...save) => void saves.push(save) } });
    const paragraphs = (await other.text(text)).getArray();
    other.disconnect();
    /** @type {import("yjs").Text} */ (paragraphs.get(0)).insert(0, "words");
    await other.close();
    await (await cache.transact((tx) => tx.delete(text))).durable();
    await cache.close();
    for (const save of saves) await part.save(...save);
    // A leader starts from the part that was used last.
    await stored("ann", "parts", (row) => (row.id === "left" ? { ...row, used: 0 } : row));
  }, { options: ann, text: name });

  await openNote(await start(page, ann, true), name);
  assert.deepEqual([await page.evaluate(() => cache.status.unsent), await parts(page)], [0, 2]);
  await page.evaluate(() => cache.connect());
  await page.waitForFunction(() => self.lost === "words");
  await eventually(async () => (await parts(page)) === 1);
});

test("a full quota drops objects that are not held, and keeps held objects and writes", async (t) => {
  const writer = await openFor(t, { ...bob, disk: undefined });
  for (let at = 0; at < 8; at += 1) {
    const noise = randomBytes(200_000).toString("base64");
    await (await writer.transact((tx) => tx.register(`list/15/${at}`).put(noise))).durable();
  }
  const context = await profile(t, browser);
  const page = await visit(context, url);
  const tools = await context.newCDPSession(page);
  await tools.send("Storage.overrideQuotaForOrigin", { origin: new URL(url).origin, quotaSize: 1_000_000 });
  await start(page, ann);
  await page.evaluate(async () => {
    await cache.hold("list/16/");
    await cache.transact((tx) => tx.names("list/15/"));
    await (await cache.transact((tx) => tx.counter("list/16/n").add(1))).durable();
  });
  await page.waitForFunction(() => cache.status.saved && !cache.status.diskProblem);
  await page.evaluate(() => (cache.disconnect(), count("list/16/n", 1)));
  await page.reload();
  await start(page, ann, true);
  assert.equal(await page.evaluate(() => counter("list/16/n")), 2);
  assert.match(await page.evaluate(() => failure(counter("list/15/0"))), /^offline/);
});

test("a new tab takes over the part of a closed one", async (t) => {
  const context = await profile(t, browser);
  const closed = await tab(context, ann, true);
  await closed.evaluate(() => count("list/3/n", 1).then(() => cache.close()));
  const page = await tab(context, ann, true);
  assert.deepEqual([await page.evaluate(() => cache.status.unsent), await parts(page)], [1, 1]);
});

test("another tab sends what a closed one has left, and reports its refusals", async (t) => {
  const context = await profile(t, browser);
  const stays = await tab(context, { ...ann, token: await demo.token("user=ann&read=list/&write=list/4/n") }, true);
  const closes = await tab(context, ann, true);
  await closes.evaluate(() => count("list/4/n", 5).then(() => count("list/4/other", 1)));
  await closes.close();
  await stays.evaluate(() => cache.connect());
  await shows(await openFor(t, { ...bob, disk: undefined }), "list/4/", (view) => view.counter("list/4/n") === 5);
  await settles(stays);
  assert.deepEqual(await stays.evaluate(() => refusals), ["refused list/4/other"]);
});

test("users of one browser have disks of their own, and a wrong token sends nothing", async (t) => {
  const page = await tab(await profile(t, browser), ann);
  await page.evaluate(async () => {
    await cache.hold("list/5/");
    cache.disconnect();
    await count("list/5/n", 1);
    await cache.close();
  });
  await start(page, bob, true);
  assert.match(await page.evaluate(() => failure(counter("list/5/n"))), /^offline/);
  await page.evaluate(() => cache.close());

  await start(page, { ...bob, disk: "ann" });
  await page.waitForFunction(() => cache.status.siteProblem?.includes("the token is of 'bob', and this cache of 'ann'"));
  assert.match(await page.evaluate(() => failure(counter("list/5/n"))), /^denied/);
  assert.equal(await page.evaluate(() => cache.status.unsent), 1);
  await page.evaluate(() => cache.close());

  await settles(await start(page, ann));
  assert.equal(await page.evaluate(() => counter("list/5/n")), 1);
});

test("deleting a disk closes the caches of all tabs", async (t) => {
  const context = await profile(t, browser);
  const [one, other] = [await tab(context, ann, true), await tab(context, ann, true)];
  for (const page of [one, other]) await page.evaluate(() => count("list/6/n", 1));
  assert.match(await one.evaluate(() => failure(flexlog.deleteDisk("ann"))), /^undurable: .* 2 writes on it are not durable/);
  await one.evaluate(() => flexlog.deleteDisk("ann", { force: true }));
  for (const page of [one, other]) await page.waitForFunction(() => cache.status.closed, null, { polling: 20 });
  assert.deepEqual(await one.evaluate(() => indexedDB.databases()), []);
});

test("a cache saves everything again when the browser has dropped the disk", async (t) => {
  const context = await profile(t, browser);
  const page = await tab(context, ann, true);
  await page.evaluate(() => count("list/7/n", 1));
  const tools = await context.newCDPSession(page);
  // Chromium may never answer `indexedDB.databases()` just after it has dropped the data, so the status is watched.
  const saving = await page.evaluateHandle(() => {
    const seen = { hasBegun: false };
    cache.addEventListener("status", ({ detail }) => void (seen.hasBegun ||= !detail.saved));
    return seen;
  });
  await tools.send("Storage.clearDataForOrigin", { origin: new URL(url).origin, storageTypes: "indexeddb" });
  await page.waitForFunction((seen) => seen.hasBegun && cache.status.saved, saving, { polling: 20 });
  assert.equal(await parts(page), 1);
  await page.evaluate(() => count("list/7/n", 1));
  await page.reload();
  await start(page, ann, true);
  assert.equal(await page.evaluate(() => cache.status.unsent), 2);
});

test("a damaged part does not keep the writes of another from being sent", async (t) => {
  const page = await tab(await profile(t, browser), ann, true);
  await page.evaluate(async () => {
    await count("list/10/n", 1);
    await cache.close();
    await separatePart("ann", "damaged").save(Uint8Array.of(1, 2, 3), true, 0);
  });
  await settles(await start(page, ann));
  assert.equal(await page.evaluate(() => counter("list/10/n")), 1);
});

test("a large save is deflated; a damaged or newer disk is refused and left as it is", async (t) => {
  const page = await tab(await profile(t, browser), ann, true);
  await page.evaluate(async () => {
    await cache.transact((tx) => tx.register("list/8/r").put("long ".repeat(100_000)));
    await cache.close();
  });
  const saves = () => page.evaluate(async () => (await stored("ann", "saves")).map((save) => [...save]));
  assert((await saves()).flat().length < 5000);
  await start(page, ann, true);
  assert.equal(await page.evaluate(() => cache.close().then(() => cache.status.unsent)), 1);

  const opening = () => page.evaluate((options) => failure(begin(options)), ann);
  for (const [damage, error] of /** @type {const} */ ([
    [() => stored("ann", "saves", (save) => save.slice(0, -9)), /^damaged: the disk 'ann' cannot be opened: it is damaged/],
    [() => stored("ann", "saves", (save) => save.fill(2, 0, 1)), /^newer: .* it has format 2/],
  ])) {
    await page.evaluate(damage);
    const before = await saves();
    assert.match(await opening(), error);
    assert.deepEqual(await saves(), before);
  }
  await page.evaluate(async () => {
    const request = indexedDB.open("flexlog-cache/ann", 2);
    await new Promise((resolve) => request.addEventListener("success", resolve));
    request.result.close();
  });
  assert.match(await opening(), /^newer: .* update the cache/);
  await page.evaluate(() => flexlog.deleteDisk("ann", { force: true }));
  assert.equal(await opening(), "none");
});
