// The demo's shopping list, as its users see it.

import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { launch, profile, visit } from "./support/browser.js";
import { eventually, folder, PACKAGE, startDemo } from "./support/processes.js";

/** @import { Page } from "playwright-core" */

const [demo, browser] = await Promise.all([startDemo(), launch()]);
after(() => Promise.all([demo.kill(), browser.close()]));

/**
 * @param {Page} page
 * @param {string} item
 */
async function add(page, item) {
  await page.getByLabel("New item").fill(item);
  await page.getByRole("button", { name: "Add", exact: true }).click();
}

/**
 * @param {Page} page
 * @param {string[]} items
 * @param {number} bought
 */
async function lists(page, items, bought) {
  await page.getByText(`${items.length} to buy, ${bought} bought`).waitFor();
  await eventually(async () => String(await page.getByRole("listitem").allTextContents()) === String(items));
}

/**
 * @param {Page} page
 * @param {RegExp} status
 */
const says = (page, status) => page.getByRole("status").filter({ hasText: status }).waitFor();

test("two users change a list, one of them offline, and then see the same", async (t) => {
  const ann = await visit(await profile(t, browser), `${demo.url}?list=1`);
  const bob = await visit(await profile(t, browser), `${demo.url}?list=1&user=bob&site=2`);
  await add(ann, "milk");
  await lists(bob, ["milk"], 0);
  await says(bob, /Online at site 2/);

  await bob.context().setOffline(true);
  await says(bob, /Offline/);
  await bob.getByRole("button", { name: "milk" }).click();
  await add(bob, "tea");
  await add(ann, "bread");
  await says(bob, /Offline.* 2 unsent/);
  await says(ann, /Online.* 0 unsent/);
  await lists(bob, ["tea"], 1);
  await lists(ann, ["bread", "milk"], 0);

  await bob.context().setOffline(false);
  for (const page of [ann, bob]) await lists(page, ["bread", "tea"], 1);
  await says(bob, /Online.* 0 unsent/);

  await bob.getByRole("button", { name: "Check out" }).click();
  await bob.getByText("Checked out, with receipt 1.").waitFor();
  for (const page of [ann, bob]) await lists(page, [], 1);
});

test("the manual's page works as it is written", async (t) => {
  const manual = fs.readFileSync(process.env["FLEXLOG_MANUAL"] ?? path.join(PACKAGE, "../../docs/start/cache.md"), "utf8");
  const web = folder();
  fs.writeFileSync(path.join(web, "index.html"), /```html\n(.*?)```/s.exec(manual)?.[1] ?? "");
  const own = await startDemo(1, ["--web", web]);
  t.after(own.kill);
  const [one, other] = [await visit(await profile(t, browser), own.url), await visit(await profile(t, browser), own.url)];
  await one.waitForFunction(() => document.querySelector("input")?.onchange);
  await one.getByLabel("New item").fill("<b>milk");
  await one.keyboard.press("Enter");
  await other.getByText("<b>milk").click();
  await one.getByText("<b>milk").waitFor({ state: "detached" });
  assert.equal(await other.getByRole("listitem").count(), 0);
});

test("the list works by keyboard, and with the switch on", async (t) => {
  const page = await visit(await profile(t, browser), `${demo.url}?list=2`);
  await lists(page, [], 0);
  await page.getByRole("switch").press("Space");
  await says(page, /Offline/);
  assert(await page.getByRole("button", { name: "Check out" }).isDisabled());
  await page.keyboard.press("Tab");
  await page.keyboard.type("a\nb\nc\n");
  await lists(page, ["a", "b", "c"], 0);
  // The focus goes on to the next item.
  for (const key of ["Tab", "Tab", "Enter", "Enter"]) await page.keyboard.press(key);
  await lists(page, ["c"], 2);
  await says(page, /5 unsent/);
  await page.getByRole("switch").press("Space");
  await says(page, /Online.* 0 unsent/);
});

test("markup stays text", async (t) => {
  const markup = '<img src="data:," onerror="document.title = 1"><b>bold</b>';
  const ann = await visit(await profile(t, browser), `${demo.url}?list=3`);
  const bob = await visit(await profile(t, browser), `${demo.url}?list=3&user=bob`);
  await add(ann, markup);
  await lists(bob, [markup], 0);
  assert.equal(await bob.locator("img, b").count(), 0);
});

test("the program embeds all that the page needs", async (t) => {
  const embedded = await startDemo(1, []);
  t.after(embedded.kill);
  const page = await visit(await profile(t, browser), embedded.url);
  await add(page, "milk");
  await lists(page, ["milk"], 0);
});
