// The disk in a browser: reloads, tabs, users, and disks that cannot be used.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { launch, profile, serve, visit } from "./support/browser.js";
import { openFor, shows } from "./support/caches.js";
import { eventually, PACKAGE, startDemo } from "./support/processes.js";

/** @import { BrowserContext, Page } from "playwright-core" */

const [demo, browser, origin] = await Promise.all([startDemo(), launch(), serve(PACKAGE)]);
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

test("a reload while offline keeps objects and unsent writes, which count once", async (t) => {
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
  // Once more while they are under way.
  await page.evaluate(() => cache.connect());
  await page.waitForFunction(() => cache.status.site, null, { polling: 1 });
  await page.reload();
  await settles(await start(page, ann));
  assert.equal(await page.evaluate(() => counter("list/1/n")), 111);
});

test("each tab has a part, which begins as a copy and comes back after a reload", async (t) => {
  const context = await profile(t, browser);
  const first = await tab(context, ann);
  await first.evaluate(() => cache.hold("list/2/").then(() => count("list/2/n", 1)));
  await settles(first);
  await first.evaluate(() => (cache.disconnect(), count("list/2/n", 10)));
  const second = await tab(context, ann, true);
  assert.equal(await second.evaluate(() => counter("list/2/n")), 1);
  await second.evaluate(() => count("list/2/n", 100));

  await Promise.all([first.reload(), second.reload()]);
  for (const [page, sum] of /** @type {const} */ ([[first, 11], [second, 101]])) {
    await start(page, ann, true);
    assert.equal(await page.evaluate(() => counter("list/2/n")), sum);
  }
  for (const page of [first, second]) await page.evaluate(() => cache.connect());
  for (const page of [first, second]) {
    await settles(page);
    await eventually(() => page.evaluate(async () => (await counter("list/2/n")) === 111));
  }
  assert.equal(await parts(first), 2);
});

test("a new tab takes over the part of a closed one", async (t) => {
  const context = await profile(t, browser);
  const closed = await tab(context, ann, true);
  await closed.evaluate(() => count("list/3/n", 1).then(() => cache.close()));
  const page = await tab(context, ann, true);
  assert.deepEqual([await page.evaluate(() => cache.status.unsent), await parts(page)], [1, 1]);
});

test("another tab sends what a closed one has left, and tells its refusals", async (t) => {
  const context = await profile(t, browser);
  const stays = await tab(context, { ...ann, token: await demo.token("user=ann&read=list/&write=list/4/n") }, true);
  const closes = await tab(context, ann, true);
  await closes.evaluate(() => count("list/4/n", 5).then(() => count("list/4/other", 1)));
  await closes.close();
  await stays.evaluate(() => cache.connect());
  await shows(await openFor(t, { ...bob, disk: undefined }), "list/4/", (view) => view.counter("list/4/n") === 5);
  await eventually(async () => (await parts(stays)) === 1);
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

test("a cache saves all anew when the browser has dropped the disk", async (t) => {
  const context = await profile(t, browser);
  const page = await tab(context, ann, true);
  await page.evaluate(() => count("list/7/n", 1));
  const tools = await context.newCDPSession(page);
  await tools.send("Storage.clearDataForOrigin", { origin: new URL(url).origin, storageTypes: "indexeddb" });
  await eventually(async () => (await page.evaluate(() => indexedDB.databases())).length === 1 && (await parts(page)) === 1);
  await page.evaluate(() => count("list/7/n", 1));
  await page.reload();
  await start(page, ann, true);
  assert.equal(await page.evaluate(() => cache.status.unsent), 2);
});

test("a tab that comes back gets its part from the one that is sending it", async (t) => {
  const context = await profile(t, browser);
  const [stays, leaves] = [await tab(context, ann, true), await tab(context, ann, true)];
  await stays.evaluate(() => count("list/9/other", 1));
  await leaves.evaluate(() => count("list/9/n", 1).then(() => cache.close()));
  // Only the first connection gets a token, so what was left is taken and never sent.
  await stays.evaluate(async (options) => {
    await cache.close();
    let asked = 0;
    await begin({ ...options, token: () => (asked++ === 0 ? options.token : new Promise(() => {})) });
  }, ann);
  await eventually(() => stays.evaluate(async () => (await navigator.locks.query()).held?.length === 2));
  await start(leaves, ann, true);
  assert.equal(await leaves.evaluate(() => cache.status.unsent), 1);
});

test("a damaged part does not keep the writes of another from being sent", async (t) => {
  const context = await profile(t, browser);
  const [whole, damaged] = [await tab(context, ann, true), await tab(context, ann, true)];
  await whole.evaluate(() => count("list/10/n", 1).then(() => cache.close()));
  await damaged.evaluate(async () => {
    await (await cache.transact((tx) => tx.register("list/10/r").put("x".repeat(2000)))).saved();
    await cache.close();
    await stored("ann", "saves", (save) => (save.length > 2000 ? save.slice(0, -1) : save));
  });
  await settles(await start(damaged, ann));
  assert.equal(await damaged.evaluate(() => counter("list/10/n")), 1);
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
