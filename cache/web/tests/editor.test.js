// A text in CodeMirror, in two browser profiles.

import assert from "node:assert/strict";
import path from "node:path";
import { after, test } from "node:test";
import { build } from "esbuild";
import { launch, profile, serve, visit } from "./support/browser.js";
import { eventually, folder, PACKAGE, startDemo } from "./support/processes.js";

/** @import { TestContext } from "node:test" */
/** @import { Page } from "playwright-core" */

const bundles = folder();
const options = /** @type {const} */ ({ bundle: true, format: "esm", outdir: bundles, absWorkingDir: PACKAGE });
const [demo, browser, origin] = await Promise.all([
  startDemo(),
  launch(),
  serve(bundles, PACKAGE),
  build({ ...options, entryPoints: { yjs: "yjs" } }),
  build({ ...options, entryPoints: [path.join(PACKAGE, "tests/support/editor.js")], external: ["yjs"] }),
]);
after(() => Promise.all([demo.kill(), browser.close()]));

/**
 * @param {Page} page
 * @param {string} name
 * @param {0 | 1} site
 */
async function showEditor(page, name, site, isOffline = false) {
  await page.addScriptTag({ url: "/editor.js", type: "module" });
  const settings = { name, sites: [demo.sites[site]], token: await demo.token(`user=user${site}`), isOffline };
  await page.evaluate(async (it) => {
    globalThis.token = it.token;
    await begin({ sites: it.sites, token: () => token, disk: "own" }, it.isOffline);
    await edit(it.name);
  }, settings);
  return page;
}

/**
 * @param {TestContext} t
 * @param {string} name
 * @param {0 | 1} site
 */
async function editor(t, name, site) {
  return showEditor(await visit(await profile(t, browser), `${origin}tests/support/page.html`), name, site);
}

/**
 * @param {Page} page
 * @param {"Home" | "End"} where
 * @param {string} text
 */
async function type(page, where, text) {
  await page.getByRole("textbox").press(where);
  await page.keyboard.type(text);
}

/**
 * @param {Page[]} pages
 * @param {string} text
 */
async function expectText(pages, text) {
  for (const page of pages) await eventually(async () => (await page.getByRole("textbox").textContent()) === text);
}

test("two users type, and undo reverts only the user's own edits", async (t) => {
  const [ann, bob] = await Promise.all([editor(t, "list/1/note", 0), editor(t, "list/1/note", 1)]);
  await type(ann, "End", "milk");
  await expectText([bob], "milk");
  await bob.evaluate(() => cache.disconnect());
  await type(bob, "End", ", tea");
  await type(ann, "Home", "oat ");
  await bob.evaluate(() => cache.connect());
  await expectText([ann, bob], "oat milk, tea");
  // Slow typing makes several undo steps.
  for (const _ of ", tea") await bob.keyboard.press("Control+z");
  await expectText([ann, bob], "oat milk");
});

test("edits that wait for their batch are committed when the page is closed", async (t) => {
  const page = await editor(t, "list/2/note", 0);
  const typed = await page.evaluateHandle(async () => {
    cache.disconnect();
    const text = (await cache.text("list/2/note")).getText();
    // No timer ends the batch.
    Object.assign(globalThis, { setTimeout: () => 0 });
    text.insert(0, "first");
    return text;
  });
  const isFirstSaved = async () => (await stored("own", "parts"))[0]?.undurable === 1 && cache.status.saved;
  await eventually(() => page.evaluate(isFirstSaved));
  await typed.evaluate((text) => text.insert(5, " last"));
  assert.equal(await page.evaluate(() => cache.status.saved), false);
  await page.reload();
  await expectText([await showEditor(page, "list/2/note", 0, true)], "first last");
});

test("after a refusal the editor drops the refused edits, and later edits arrive", async (t) => {
  const [ann, bob] = await Promise.all([editor(t, "list/3/note", 0), editor(t, "list/3/note", 1)]);
  /** @param {string} query */
  const connectWith = async (query) => {
    await ann.evaluate((newToken) => ((globalThis.token = newToken), cache.connect()), await demo.token(query));
    await ann.waitForFunction(() => cache.status.site && cache.status.undurable === 0);
  };
  await type(ann, "End", "kept");
  await expectText([bob], "kept");
  await ann.evaluate(() => cache.disconnect());
  await type(ann, "End", " lost");
  // An uncommitted edit would be denied by the cache, not refused by the site.
  await eventually(() => ann.evaluate(() => cache.status.saved));
  await connectWith("user=user0&read=list/&write=list/0/");
  await expectText([ann], "kept");
  assert.deepEqual([...new Set(await ann.evaluate(() => refusals.splice(0)))], ["refused list/3/note"]);

  // Now the cache knows the user's rights, and does not commit the edit.
  await type(ann, "End", "?");
  await expectText([ann], "kept");
  assert.deepEqual(await ann.evaluate(() => refusals), ["denied list/3/note"]);

  await ann.evaluate(() => cache.disconnect());
  await connectWith("user=user0");
  await type(ann, "End", " new");
  await expectText([ann, bob], "kept new");
  await ann.evaluate(() => cache.close());
  assert.equal(await ann.getByRole("textbox").count(), 0);
});
