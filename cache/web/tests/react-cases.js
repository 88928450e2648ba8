// The cases of `react.test.js`. They run in a page, in StrictMode, and fail if React logs an error.

import { CacheError, open } from "flexlog-cache";
import * as hooks from "flexlog-cache/react";
import { createElement, StrictMode, useEffect, version } from "react";
import { flushSync } from "react-dom";
import { createRoot, hydrateRoot } from "react-dom/client";
import { renderToString } from "react-dom/server";

/** @import { Cache } from "flexlog-cache" */

export { version };

/** @type {(() => unknown)[]} */
const cleanups = [];
/** @type {unknown[]} */
const logged = [];
Object.assign(console, { error: (/** @type {unknown[]} */ ...parts) => logged.push(parts.join(" ")) });

/** @param {unknown} value */
const json = (value) => JSON.stringify(value, (_, part) => (part instanceof Map ? [...part] : part));

/**
 * @param {unknown} actual
 * @param {unknown} expected
 */
function equal(actual, expected) {
  if (json(actual) !== json(expected)) throw new Error(`expected ${json(expected)}, but got ${json(actual)}`);
}

/**
 * @param {() => unknown} get
 * @param {unknown} expected
 */
async function becomes(get, expected) {
  const deadline = Date.now() + 60_000;
  while (json(get()) !== json(expected) && Date.now() < deadline) await new Promise((wake) => setTimeout(wake, 5));
  equal(get(), expected);
}

/** @param {{ error: Error | undefined } | undefined} result */
const codeOf = (result) => (result?.error instanceof CacheError ? result.error.code : result?.error?.message);

/** @param {string | (() => string)} user Further parameters of the token may follow the name. */
async function connect(user) {
  const sites = await (await fetch("/sites")).json();
  const token = async () => (await fetch(`/token?user=${typeof user === "string" ? user : user()}`)).text();
  const cache = await open({ sites, token, wasm: "/core.wasm" });
  cleanups.push(() => cache.close());
  return cache;
}

/**
 * Counts a cache's listeners and holds, and its reads of whole maps.
 *
 * @param {Cache} cache
 */
function observe(cache) {
  const counts = { held: 0, mapReads: 0 };
  const on = cache.on.bind(cache);
  const hold = cache.hold.bind(cache);
  /** @param {() => void} end */
  const counted = (end) => {
    counts.held++;
    return () => {
      counts.held--;
      end();
    };
  };
  cache.hold = async (scope) => ({ release: counted((await hold(scope)).release) });
  cache.on = (scope, listener, options) => {
    /** @type {typeof listener} */
    const spy = (view, ...rest) => listener({ ...view, map: (name) => (counts.mapReads++, view.map(name)) }, ...rest);
    return counted(on(scope, spy, options));
  };
  return counts;
}

/**
 * Mounts a component that calls a hook, and records the result of each commit.
 *
 * @template T
 * @param {hooks.CacheProviderProps["cache"]} cache
 * @param {(argument: string) => T} useHook
 */
function mount(cache, useHook, first = "") {
  /** @type {T[]} */
  const results = [];
  /** @param {{ argument: string }} props */
  function Probe({ argument }) {
    const result = useHook(argument);
    useEffect(() => void results.push(result));
    return null;
  }
  const root = createRoot(document.createElement("div"));
  /** @param {string} argument */
  const render = (argument) => {
    const provider = createElement(hooks.CacheProvider, { cache }, createElement(Probe, { argument }));
    root.render(createElement(StrictMode, null, provider));
  };
  render(first);
  const unmount = () => root.unmount();
  cleanups.push(unmount);
  return { results, last: () => results.at(-1), render, unmount };
}

/** @type {Record<string, (prefix: string) => Promise<void>>} */
export const cases = {
  async "each type loads, and follows another user's writes and deletion"(prefix) {
    const name = `${prefix}all`;
    const [ann, bob] = await Promise.all([connect("ann"), connect("bob")]);
    const { useCounter, useMax, useRegister, useSet, useMap } = hooks;
    const probe = mount(Promise.resolve(ann), () => [
      ...[useCounter, useMax, useRegister, useSet, useMap].map((use) => use(name)),
      hooks.useMapValue(name, "k"),
      hooks.useQuery(prefix, (view) => view.names(prefix)),
    ]);
    const values = () => probe.last()?.map((result) => (result.loading ? "loading" : result.value));
    const empty = [0, undefined, undefined, [], [], undefined, []];
    await becomes(values, empty);
    equal(probe.results[0]?.every((result) => result.loading), true);
    await bob.transact((tx) => {
      tx.counter(name).add(2);
      tx.max(name).raise(3);
      tx.register(name).put("r");
      tx.set(name).add("s");
      tx.map(name).put("k", 1);
    });
    await becomes(values, [2, 3, "r", ["s"], [["k", 1]], 1, [name]]);
    await bob.transact((tx) => tx.delete(name));
    await becomes(values, empty);
  },

  async "a changed key rereads no map, and renders only its readers"(prefix) {
    const name = `${prefix}map`;
    const cache = await connect("ann");
    const counts = observe(cache);
    await cache.transact((tx) => ["b", "c", "d"].forEach((key) => tx.map(name).put(key, { key })));
    const bystanders = [
      mount(cache, () => hooks.useMapValue(name, "b").value),
      mount(cache, () => hooks.useQuery(prefix, (view) => ({ found: [view.get(name, "b")] })).value),
      mount(cache, () => hooks.useStatus("closed")),
    ];
    const whole = mount(cache, () => hooks.useMap(name).value);
    await becomes(() => [whole, ...bystanders].every((probe) => probe.last() !== undefined), true);
    const costs = () => [counts.mapReads, bystanders.map((probe) => probe.results.length)];
    const before = { costs: costs(), b: whole.last()?.get("b") };
    await cache.transact((tx) => {
      tx.map(name).put("a", null);
      tx.map(name).put("b", { key: "b" });
      tx.map(name).put("c", 2);
      tx.map(name).remove("d");
    });
    await becomes(whole.last, [["a", null], ["b", { key: "b" }], ["c", 2]]);
    equal(costs(), before.costs);
    equal(whole.last()?.get("b") === before.b, true);
  },

  async "a moved item keeps its identity"(prefix) {
    const name = `${prefix}list`;
    const cache = await connect("ann");
    const probe = mount(cache, () => hooks.useList(name).value);
    const ids = (await cache.transact((tx) => ["a", "b"].map((value) => tx.list(name).push({ value })))).value;
    await becomes(() => probe.last()?.map((item) => item.id), ids);
    const moved = probe.last()?.[1];
    await cache.transact((tx) => tx.list(name).move(moved?.id ?? "", 0));
    await becomes(() => probe.last()?.[0] === moved, true);
  },

  async "a new name never shows the old value, and unmounting releases all holds"(prefix) {
    const cache = await connect("ann");
    const counts = observe(cache);
    await cache.transact((tx) => ["a", "b"].forEach((name) => tx.register(prefix + name).put(name)));
    const probe = mount(cache, (name) => `${name}:${json(hooks.useRegister(prefix + name).value)}`, "a");
    await becomes(probe.last, 'a:"a"');
    probe.render("b");
    await becomes(probe.last, 'b:"b"');
    equal([...new Set(probe.results)], ["a:undefined", 'a:"a"', "b:undefined", 'b:"b"']);
    await becomes(() => counts.held, 1);
    probe.unmount();
    await becomes(() => counts.held, 0);
  },

  async "errors are results, and connecting clears the offline error"(prefix) {
    const cache = await connect("ann");
    cache.addEventListener("error", (event) => event.preventDefault());
    cache.disconnect();
    const probe = mount(cache, () => [
      hooks.useSet(`${prefix}set`),
      hooks.useText(`${prefix}text`),
      hooks.useSet("private/set"),
      hooks.useQuery(prefix, (view) => view.counter("list/outside")),
    ]);
    const states = () => probe.last()?.map((result) => (result.value ? "ready" : codeOf(result)));
    await becomes(states, Array(4).fill("offline"));
    cache.connect();
    await becomes(states, ["ready", "ready", "denied", "invalid"]);
    await cache.close();
    await becomes(states, Array(4).fill("closed"));
    const opening = open({ sites: [], token: "" });
    await opening.catch(() => {});
    const unopened = mount(opening, () => hooks.useCounter("list/count"));
    await becomes(() => codeOf(unopened.last()), "invalid");
  },

  async "a hook has a write when transact returns, and a loop's reads do not grow with its length"(prefix) {
    const name = `${prefix}n`;
    const cache = await connect("ann");
    let reads = 0;
    const probe = mount(cache, () => hooks.useQuery(name, (view) => (reads++, view.counter(name))).value);
    const add = () => void cache.transact((tx) => tx.counter(name).add(1));
    await becomes(probe.last, 0);
    flushSync(add);
    equal(probe.last(), 1);

    const costs = [];
    for (const count of [100, 1000]) {
      await becomes(() => cache.status.undurable, 0);
      reads = 0;
      for (let done = 0; done < count; done++) add();
      await Promise.resolve();
      costs.push(reads);
    }
    equal(costs, [9, 9]);
    await becomes(probe.last, 1101);
  },

  async "within an input event, a plain listener has every write at once"(prefix) {
    const name = `${prefix}n`;
    const cache = await connect("ann");
    let shown = -1;
    cache.on(name, (view) => void (shown = Number(view.counter(name))));
    await becomes(() => shown, 0);
    const field = document.createElement("input");
    field.addEventListener("input", () => {
      for (let done = 0; done < 20; done++) void cache.transact((tx) => tx.counter(name).add(1));
    });
    field.dispatchEvent(new Event("input"));
    equal(shown, 20);
  },

  async "every hook is denied with another user's token or without the right, and recovers"(prefix) {
    const name = `${prefix}all`;
    let user = "ann";
    const [cache, other] = await Promise.all([connect(() => user), connect("bob")]);
    cache.addEventListener("error", (event) => event.preventDefault());
    (await cache.text(`${prefix}text`)).getText().insert(0, "private");
    const map = mount(cache, () => hooks.useMap(name).value);
    const probe = mount(cache, () => [
      hooks.useMap(name),
      hooks.useList(`${prefix}empty`),
      hooks.useQuery(prefix, (view) => view.names(prefix)),
      hooks.usePresence(name, 1),
      hooks.useText(`${prefix}text`),
    ]);
    const states = () => probe.last()?.map((result) => (result.value ? "ready" : codeOf(result)));
    for (const denied of ["bob", "ann&read=list/0/"]) {
      await (await other.transact((tx) => tx.map(name).put("key", 1))).durable();
      await becomes(() => [map.last(), cache.status.undurable], [[["key", 1]], 0]);
      user = denied;
      cache.reconnect();
      await becomes(states, Array(5).fill("denied"));
      await (await other.transact((tx) => tx.map(name).remove("key"))).durable();
      user = "ann";
      cache.reconnect();
      await becomes(states, Array(5).fill("ready"));
      await becomes(map.last, []);
    }
  },

  async "a presence follows its state, and leaves on unmount"(prefix) {
    const [ann, bob] = await Promise.all([connect("ann"), connect("bob")]);
    const watcher = mount(ann, () => hooks.usePresence(`${prefix}room`).value?.map((peer) => [peer.who, peer.state]));
    const member = mount(bob, (mood) => hooks.usePresence(`${prefix}room`, { mood }), "calm");
    await becomes(watcher.last, [["bob", { mood: "calm" }]]);
    member.render("x".repeat(9000));
    await becomes(() => codeOf(member.last()), "too-large");
    member.render("busy");
    await becomes(watcher.last, [["bob", { mood: "busy" }]]);
    member.unmount();
    await becomes(watcher.last, []);
  },

  async "a text has an awareness, is reopened after its deletion, and is destroyed on unmount"(prefix) {
    const name = `${prefix}text`;
    const caches = await Promise.all([connect("ann"), connect("bob")]);
    const [ann, bob] = caches.map((cache) => mount(cache, () => hooks.useText(name).value));
    const seen = () => [ann, bob].map((it) => [it?.last()?.doc.getText().toJSON(), it?.last()?.awareness.states.size]);
    await becomes(seen, [["", 2], ["", 2]]);
    const first = ann?.last()?.doc;
    first?.getText().insert(0, "milk");
    await becomes(seen, [["milk", 2], ["milk", 2]]);
    await caches[1].transact((tx) => tx.delete(name));
    await becomes(seen, [["", 2], ["", 2]]);
    ann?.unmount();
    equal([first?.isDestroyed, ann?.last()?.doc.isDestroyed], [true, true]);
    await becomes(() => bob?.last()?.awareness.states.size, 1);
  },

  async "hydration matches the server's markup"(prefix) {
    const cache = await connect("ann");
    const Page = () => `${!!hooks.useCache()} ${hooks.useStatus()?.closed} ${hooks.useCounter(`${prefix}n`).value}`;
    /** @param {Cache | undefined} provided */
    const app = (provided) => createElement(hooks.CacheProvider, { cache: provided }, createElement(Page));
    const container = document.createElement("div");
    container.innerHTML = renderToString(app(undefined));
    equal(container.textContent, "false undefined undefined");
    const root = hydrateRoot(container, app(cache), { onRecoverableError: (error) => logged.push(String(error)) });
    cleanups.push(() => root.unmount());
    await becomes(() => container.textContent, "true false 0");
  },
};

/** @param {string} name */
export async function run(name) {
  try {
    await cases[name]?.(`list/${crypto.randomUUID()}/`);
  } finally {
    for (const cleanup of cleanups.splice(0).toReversed()) await cleanup();
  }
  equal(logged.splice(0), []);
}
