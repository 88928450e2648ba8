// The demo's shopping list and notes, as its users see them.

import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { launch, profile, visit } from "./support/browser.js";
import { MANUAL, runFromManual } from "./manual.js";
import { eventually, folder, PACKAGE, startDemo } from "./support/processes.js";

/** @import { Page } from "playwright-core" */

const checkout = folder();
const libraries = path.join(checkout, "cache/web/demo/libraries");
const options = ["--web", PACKAGE, "--libraries", path.join(libraries, "dist")];
const [demo, browser, secondBrowser] = await Promise.all([startDemo(2, options), launch(), launch()]);
after(() => Promise.all([demo.kill(), browser.close(), secondBrowser.close()]));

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
async function expectList(page, items, bought) {
  await page.getByText(`${items.length} to buy, ${bought} bought`).waitFor();
  await eventually(async () => String(await page.getByRole("listitem").allTextContents()) === String(items));
}

/**
 * @param {Page} page
 * @param {RegExp} status
 */
const expectStatus = (page, status) => page.getByRole("status").filter({ hasText: status }).waitFor();

test("two users change a list, one of them offline, and then converge", async (t) => {
  const ann = await visit(await profile(t, browser), `${demo.url}?list=1`);
  const bob = await visit(await profile(t, browser), `${demo.url}?list=1&user=bob&site=2`);
  await add(ann, "milk");
  await expectList(bob, ["milk"], 0);
  await expectStatus(bob, /Online at site 2/);

  await bob.context().setOffline(true);
  await expectStatus(bob, /Offline/);
  await bob.getByRole("button", { name: "milk" }).click();
  await add(bob, "tea");
  await add(ann, "bread");
  await expectStatus(bob, /Offline.* 2 unsent/);
  await expectStatus(ann, /Online.* 0 unsent/);
  await expectList(bob, ["tea"], 1);
  await expectList(ann, ["bread", "milk"], 0);

  await bob.context().setOffline(false);
  for (const page of [ann, bob]) await expectList(page, ["bread", "tea"], 1);
  await expectStatus(bob, /Online.* 0 unsent/);

  await bob.getByRole("button", { name: "Check out" }).click();
  await bob.getByText("Checked out, with receipt 1.").waitFor();
  for (const page of [ann, bob]) await expectList(page, [], 1);
});

test("the manual's page works as it is written", async (t) => {
  const web = folder();
  fs.writeFileSync(path.join(web, "index.html"), /```html\n(.*?)```/s.exec(MANUAL)?.[1] ?? "");
  const own = await startDemo(1, ["--web", web]);
  t.after(own.kill);
  const one = await visit(await profile(t, browser), own.url);
  const other = await visit(await profile(t, browser), own.url);
  await one.waitForFunction(() => document.querySelector("input")?.onchange);
  await one.getByLabel("New item").fill("<b>milk");
  await one.keyboard.press("Enter");
  await other.getByText("<b>milk").click();
  await one.getByText("<b>milk").waitFor({ state: "detached" });
  assert.equal(await other.getByRole("listitem").count(), 0);
});

test("the list works by keyboard, and with 'Work offline' on", async (t) => {
  const page = await visit(await profile(t, browser), `${demo.url}?list=2`);
  await expectList(page, [], 0);
  await page.getByRole("switch").press("Space");
  await expectStatus(page, /Offline/);
  assert(await page.getByRole("button", { name: "Check out" }).isDisabled());
  await page.keyboard.press("Tab");
  await page.keyboard.type("a\nb\nc\n");
  await expectList(page, ["a", "b", "c"], 0);
  // The focus moves to the next item.
  for (const key of ["Tab", "Tab", "Enter", "Enter"]) await page.keyboard.press(key);
  await expectList(page, ["c"], 2);
  await expectStatus(page, /5 unsent/);
  await page.getByRole("switch").press("Space");
  await expectStatus(page, /Online.* 0 unsent/);
});

test("markup stays text", async (t) => {
  const markup = '<img src="data:," onerror="document.title = 1"><b>bold</b>';
  const ann = await visit(await profile(t, browser), `${demo.url}?list=3`);
  const bob = await visit(await profile(t, browser), `${demo.url}?list=3&user=bob`);
  await add(ann, markup);
  await expectList(bob, [markup], 0);
  assert.equal(await bob.locator("img, b").count(), 0);
});

test("the program embeds every file that the page needs", async (t) => {
  const embedded = await startDemo(1, []);
  t.after(embedded.kill);
  const page = await visit(await profile(t, browser), embedded.url);
  await add(page, "milk");
  await expectList(page, ["milk"], 0);
});

test("two browsers edit the notes, one of them offline and through a reload, and see each other", async (t) => {
  const ann = await visit(await profile(t, browser), `${demo.url}?list=4`);
  const command = await ann.locator("#no-editor:visible code").innerText();
  fs.cpSync(path.join(PACKAGE, "demo/libraries"), libraries, { recursive: true });
  await runFromManual(command, checkout);
  await ann.reload();
  const bob = await visit(await profile(t, secondBrowser), `${demo.url}?list=4&user=bob`);

  /** @type {(page: Page, where: "Home" | "End", text: string) => Promise<void>} */
  const type = async (page, where, text) => {
    await page.getByRole("textbox", { name: "Notes" }).press(where);
    await page.keyboard.type(text);
  };
  /** @type {(page: Page, text: string) => Promise<unknown>} A cursor is shown as its name in brackets. */
  const expectNotes = (page, text) =>
    page.waitForFunction((expected) => {
      const shown = document.querySelector(".cm-content")?.textContent;
      return shown?.replaceAll(/\u2060\u2060(\w+)\u2060/g, "[$1]") === expected;
    }, text);

  await type(ann, "End", "milk");
  await expectNotes(bob, "milk[ann]");
  await type(bob, "Home", "oat ");
  await expectNotes(ann, "oat [bob]milk");
  await ann.getByText("Also here: bob").waitFor();

  await bob.context().setOffline(true);
  await expectNotes(bob, "oat milk");
  await type(bob, "Home", "tea, ");
  await type(ann, "End", ", rice");

  // The page itself comes from the network, so the switch keeps the cache offline during the reload.
  await bob.getByRole("switch").check();
  await bob.context().setOffline(false);
  await expectNotes(ann, "oat milk, rice");
  await expectStatus(bob, /Offline.* · saved/);
  await bob.reload();
  await expectNotes(bob, "tea, oat milk");
  await type(bob, "Home", "jam, ");
  await bob.getByRole("switch").uncheck();
  await expectNotes(ann, "jam, [bob]tea, oat milk, rice");
  await expectNotes(bob, "jam, tea, oat milk, rice[ann]");

  await bob.close();
  await expectNotes(ann, "jam, tea, oat milk, rice");
});
