// Yjs awareness over presence, through a real site.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { createAwareness, createProvider } from "flexlog-cache/awareness";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";
import { next, openFor, waitForStatus } from "./support/caches.js";
import { eventually, startDemo } from "./support/processes.js";

/** @import { TestContext } from "node:test" */
/** @import { CacheAwareness } from "flexlog-cache/awareness" */

const demo = await startDemo(1);
after(demo.kill);

/**
 * @param {TestContext} t
 * @param {string} user
 */
const connect = async (t, user) => openFor(t, { sites: demo.sites, token: await demo.token(`user=${user}`) });

/**
 * @param {TestContext} t
 * @param {string} user
 * @param {string} name
 */
async function join(t, user, name) {
  const cache = await connect(t, user);
  const doc = await cache.text(name);
  const awareness = createAwareness(cache, name, doc);
  awareness.setLocalStateField("user", { name: user });
  return { cache, doc, awareness, id: doc.clientID };
}

/**
 * @param {CacheAwareness} awareness
 * @param {string} user
 */
const statesOf = (awareness, user) =>
  [...awareness.getStates()].filter(([id]) => awareness.who(id) === user).map(([, state]) => state);

test("users appear, vanish when they go offline or leave, and come back", async (t) => {
  const ann = await join(t, "ann", "list/1");
  assert(ann.awareness instanceof Awareness);
  /** @type {string[]} */
  const events = [];
  ann.awareness.on("change", (/** @type {Record<string, number[]>} */ changes) => {
    events.push(...["added", "removed"].filter((kind) => changes[kind]?.length));
  });
  const bob = await join(t, "bob", "list/1");
  /** @param {number} count */
  const bothSee = (count) => eventually(() => [ann, bob].every((user) => user.awareness.getStates().size === count));
  await bothSee(2);
  assert.equal(ann.awareness.who(bob.id), "bob");

  bob.cache.disconnect();
  await bothSee(1);
  bob.awareness.setLocalStateField("mood", "back");
  bob.cache.connect();
  await bothSee(2);
  assert.deepEqual(ann.awareness.getStates().get(bob.id), { user: { name: "bob" }, mood: "back" });

  bob.doc.destroy();
  await eventually(() => ann.awareness.getStates().size === 1);
  assert.deepEqual(events, ["added", "removed", "added", "removed"]);
  assert.deepEqual([...ann.awareness.meta.keys()], [ann.id]);
});

test("an idle user outlasts the timeout of y-protocols", async (t) => {
  t.mock.timers.enable({ apis: ["setInterval"] });
  const [ann, bob] = await Promise.all([join(t, "ann", "list/2"), join(t, "bob", "list/2")]);
  await eventually(() => ann.awareness.getStates().has(bob.id));
  for (const meta of ann.awareness.meta.values()) meta.lastUpdated -= 60_000;
  t.mock.timers.tick(60_000);
  assert(ann.awareness.getStates().has(bob.id));
});

test("rapid changes are coalesced, and a state that is too large is reported", async (t) => {
  const [ann, bob] = await Promise.all([join(t, "ann", "list/3"), join(t, "bob", "list/3")]);
  let changes = 0;
  ann.awareness.on("change", () => changes++);
  const start = performance.now();
  for (let x = 1; x <= 2000; x++) {
    bob.awareness.setLocalStateField("x", x);
    await Promise.resolve();
  }
  await eventually(() => statesOf(ann.awareness, "bob")[0]?.["x"] === 2000);
  assert(changes <= 3 + (performance.now() - start) / 20, `${changes} changes`);

  const error = next(bob.cache, "error");
  bob.awareness.setLocalStateField("x", "x".repeat(9000));
  assert.match(String(await error), /awareness state of 'list\/3' is not sent/);
  bob.awareness.setLocalStateField("x", undefined);
  await eventually(() => statesOf(ann.awareness, "bob")[0]?.["x"] === undefined);
});

test("a claimed client id replaces no state, and malformed fields are dropped", async (t) => {
  const [ann, bob] = await Promise.all([join(t, "ann", "list/4"), join(t, "bob", "list/4")]);
  await eventually(() => statesOf(ann.awareness, "bob")[0]?.["user"]);
  const text = ann.doc.getText();
  text.insert(0, "milk");
  const valid = JSON.parse(JSON.stringify(Y.createRelativePositionFromTypeIndex(text, 1)));
  const eve = await connect(t, "eve");
  for (const state of [7, [], { state: {} }, { yjsClient: 1, state: "x" }]) eve.presence("list/4").set(state);
  const malformed = [{}, 3, { item: { client: ann.id, clock: -1 } }, { tname: "unknown" }];
  for (const [index, yjsClient] of [ann.id, bob.id, -1, "x"].entries()) {
    const user = { name: { toString: null }, color: "red; position: fixed" };
    eve.presence("list/4").set({ yjsClient, state: { user, cursor: { anchor: valid, head: malformed[index] ?? {} } } });
  }
  const intact = { user: { name: "eve", color: "#fff" }, cursor: { anchor: valid, head: valid }, pointer: { x: 1 } };
  eve.presence("list/4").set({ yjsClient: 1, state: intact });

  await eventually(() => statesOf(ann.awareness, "eve").length === 5);
  assert.deepEqual(statesOf(ann.awareness, "eve"), [...malformed.map(() => ({ user: {}, cursor: null })), intact]);
  assert.deepEqual(ann.awareness.getLocalState(), { user: { name: "ann" } });
  assert.deepEqual(ann.awareness.getStates().get(bob.id), { user: { name: "bob" } });
});

test("a provider is synced once the site's copy has arrived, so a template is inserted once", async (t) => {
  for (const user of ["ann", "bob", "eve"]) {
    const cache = await connect(t, user);
    const doc = await cache.text("list/5", { create: true });
    const provider = createProvider(cache, "list/5", doc);
    assert.equal(provider.synced, false);
    /** @type {boolean[]} */
    const changes = [];
    provider.on("sync", (synced) => changes.push(synced));
    provider.on("synced", () => doc.getText().length === 0 && doc.getText().insert(0, "Agenda"));
    const removed = t.mock.fn();
    provider.on("synced", removed);
    provider.off("synced", removed);
    await eventually(() => provider.synced);
    await new Promise((resolve) => provider.on("synced", resolve));

    cache.disconnect();
    await eventually(() => !provider.synced);
    cache.connect();
    await eventually(() => provider.synced && cache.status.saved && cache.status.undurable === 0);
    assert.deepEqual([doc.getText().toJSON(), changes, removed.mock.callCount()], ["Agenda", [true, false, true], 0]);
    await assert.rejects(cache.synced("private/5"), { code: "denied" });
  }
});

test("nobody leaves when a token is renewed or a cache reconnects", async (t) => {
  const token = t.mock.fn(() => demo.token("user=ann&seconds=3"));
  const cache = await openFor(t, { sites: demo.sites, token });
  const presences = [cache, await connect(t, "bob")].map((each) => each.presence("list/6"));
  /** @param {number} state */
  const exchange = (state) => {
    for (const presence of presences) presence.set(state);
    return eventually(() => presences.every((presence) => presence.get()[0]?.state === state));
  };
  await exchange(1);
  const counts = new Set();
  for (const presence of presences) presence.subscribe((peers) => counts.add(peers.length));
  await eventually(() => token.mock.callCount() > 1);
  await waitForStatus(cache, (status) => status.site);
  await exchange(2);
  cache.reconnect();
  await exchange(3);
  assert.deepEqual([...counts], [1]);
});
