// The React example: its production build in Chromium, with real keystrokes.

import assert from "node:assert/strict";
import path from "node:path";
import { after, test } from "node:test";
import { launch, profile, visit } from "../support/browser.js";
import { eventually, PACKAGE, run, startDemo } from "../support/processes.js";

/** @import { TestContext } from "node:test" */
/** @import { Page } from "playwright-core" */

const example = path.join(PACKAGE, "react-example");
await run("npm", ["ci", "--prefer-offline", "--ignore-scripts", "--no-audit"], example);
await run("npm", ["run", "build"], example);
const [demo, browser] = await Promise.all([startDemo(2, ["--web", path.join(example, "dist")]), launch()]);
after(() => Promise.all([demo.kill(), browser.close()]));

/**
 * @param {TestContext} t
 * @param {string} query
 */
const enter = async (t, query) => visit(await profile(t, browser), `${demo.url}?${query}`);

/**
 * @param {Page} page
 * @param {string[]} titles
 */
function shows(page, titles) {
  const read = () => page.getByLabel("Title").evaluateAll((all) => all.map((field) => Reflect.get(field, "value")));
  return eventually(async () => String(await read()) === String(titles));
}

/**
 * @param {Page} page
 * @param {boolean} isOffline
 */
async function setOffline(page, isOffline) {
  // The cache is off whenever the network is, since Chromium logs each failed connection as an error.
  if (isOffline) {
    await page.getByText("Up to date").waitFor();
    await page.getByLabel("Work offline").check();
  }
  await page.context().setOffline(isOffline);
  if (!isOffline) await page.getByLabel("Work offline").uncheck();
}

/** @param {Page} page */
const toggleNote = (page) => page.getByRole("button", { name: "Note" }).first().click();

test("two users edit tasks and notes, online and offline", async (t) => {
  const [ann, bob] = await Promise.all([enter(t, "user=ann"), enter(t, "user=bob")]);
  /** @type {string[]} */
  const errors = [];
  for (const page of [ann, bob]) page.on("console", (line) => line.type() === "error" && errors.push(line.text()));
  for (const title of ["Call Eve", "Buy milk"]) {
    await ann.getByLabel("New task").pressSequentially(`${title}\n`);
    await eventually(async () => (await ann.getByLabel("New task").inputValue()) === "");
  }
  await shows(bob, ["Call Eve", "Buy milk"]);

  await t.test("typing keeps the caret, and merges with a tick and a move", async () => {
    await setOffline(ann, true);
    await ann.getByLabel("Title").last().focus();
    for (const key of ["Home", ...Array(4).fill("ArrowRight")]) await ann.keyboard.press(key);
    await ann.keyboard.type("oat ");
    await bob.getByLabel("Done").last().check();
    for (const page of [ann, bob]) await page.getByLabel("Move up").last().click();
    await setOffline(ann, false);
    for (const page of [ann, bob]) await shows(page, ["Buy oat milk", "Call Eve"]);
    await eventually(() => ann.getByLabel("Done").first().isChecked());
  });

  await t.test("the first editor opens offline, and shares its text and cursor later", async () => {
    await setOffline(ann, true);
    await toggleNote(ann);
    await ann.locator(".tiptap").pressSequentially("Two litres");
    await setOffline(ann, false);
    await bob.getByText("Also here: ann").waitFor();
    await ann.getByText("Up to date").waitFor();
    await toggleNote(bob);
    await bob.locator(".tiptap p[data-id]", { hasText: "Two litres" }).waitFor();
    await ann.locator(".tiptap p").first().click();
    await bob.locator(".collaboration-carets__label", { hasText: "ann" }).waitFor();
  });

  await t.test("typing that is lost to a deletion is shown", async () => {
    await setOffline(ann, true);
    await ann.getByText("Two litres").click();
    await ann.keyboard.press("End");
    await ann.keyboard.type(", unsweetened");
    await toggleNote(ann);
    await bob.getByLabel("Delete").first().click();
    await bob.getByText("Up to date").waitFor();
    await setOffline(ann, false);
    await ann.getByRole("alert").getByText("Two litres, unsweetened").waitFor();
    await shows(ann, ["Call Eve"]);
    await ann.getByRole("button", { name: "Dismiss" }).click();
  });

  /** @param {string[]} remaining */
  async function deleteFirstTaskAndReconnect(remaining) {
    await bob.getByLabel("Delete").first().click();
    await bob.getByText("Up to date").waitFor();
    await setOffline(ann, false);
    await shows(ann, remaining);
  }

  /** @param {string} words */
  async function dismiss(words) {
    await ann.getByRole("alert").filter({ hasText: words }).getByRole("button", { name: "Dismiss" }).click();
    await ann.getByText(words).waitFor({ state: "detached" });
  }

  await t.test("a new paragraph in a deleted task's note is shown", async () => {
    await ann.getByLabel("New task").pressSequentially("Pay rent\n");
    await shows(bob, ["Call Eve", "Pay rent"]);
    await toggleNote(ann);
    await ann.locator(".tiptap").pressSequentially("Agenda");
    await toggleNote(bob);
    await bob.getByText("Agenda").waitFor();
    await setOffline(ann, true);
    await ann.getByText("Agenda").click();
    await ann.keyboard.press("End");
    await ann.keyboard.type("\nAsk about Friday");
    await deleteFirstTaskAndReconnect(["Pay rent"]);
    await dismiss("Ask about Friday");
  });

  await t.test("a deleted task's new title and its note's first words are shown to their author", async () => {
    await setOffline(ann, true);
    await ann.getByLabel("Title").fill("Pay rent and water");
    await toggleNote(ann);
    await ann.locator(".tiptap").pressSequentially("By Monday");
    await deleteFirstTaskAndReconnect([]);
    // Bob gets this task after Ann's typing.
    await ann.getByLabel("New task").pressSequentially("Rest\n");
    await shows(bob, ["Rest"]);
    assert.equal(await bob.getByRole("alert").count(), 0);
    await dismiss("By Monday");
    await dismiss("Pay rent and water");
    assert.equal(await ann.getByRole("alert").count(), 0);
  });
  assert.deepEqual(errors, []);
});

test("users at different sites see each other", async (t) => {
  const [eve, joe] = await Promise.all([enter(t, "user=eve"), enter(t, "user=joe&site=1")]);
  await eve.getByText(/Also here:.*joe/).waitFor();
  await joe.getByText(/Also here:.*eve/).waitFor();
  await joe.close();
  await eve.getByText(/Also here:.*joe/).waitFor({ state: "detached" });
});
