// The client in a function instance: under a framework's `fetch`, cloned, and frozen.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, type Socket, connect, createServer } from "node:net";
import { createInterface } from "node:readline";
import { type TestContext, test } from "node:test";

import { Client } from "flexlog";

import { texts } from "./cases/kit.js";
import { Node, skipWithoutNode as skip } from "./support/nodes.js";
import { killOnExit } from "./support/processes.js";

function recorded(idempotent: boolean) {
  const requests: RequestInit[] = [];
  const fetch = async (_: string, init: RequestInit) => {
    requests.push(init);
    return Response.json({ number: "1.0", tail: "1.1" });
  };
  return { log: new Client({ fetch, idempotent }).color("a"), requests };
}

test("requests opt out of caching and memoization, and end a prerendering", async () => {
  const { log, requests } = recorded(false);
  await Promise.all([log.append("tea"), log.tail()]);
  assert.equal(requests.filter(({ cache, signal }) => cache === "no-store" && signal).length, 2);
  const bailout = Object.assign(new Error(), { digest: "DYNAMIC_SERVER_USAGE" });
  await assert.rejects(new Client({ fetch: () => Promise.reject(bailout) }).status(), bailout);
});

test("clones with equal generators and clocks draw different keys", async (t) => {
  t.mock.method(crypto, "getRandomValues", (bytes: Uint8Array) => bytes);
  t.mock.method(Date, "now", () => 1);
  t.mock.method(performance, "now", () => 1);
  const { log, requests } = recorded(true);
  await Promise.all([log.append("tea"), log.append("tea")]);
  assert.equal(new Set(requests.map(({ headers }) => new Headers(headers).get("idempotency-key"))).size, 2);
});

test("only a pause costs a probe, and an append that is aborted during it is not in doubt", async (t) => {
  let now = 0;
  t.mock.method(Date, "now", () => 0);
  t.mock.method(performance, "now", () => now);
  const { log, requests } = recorded(false);
  await log.append("first");
  now += 60_000;
  await log.append("after a pause");
  await log.append("at once");
  assert.equal(requests.map(({ method }) => method).join(), "POST,GET,POST,POST");
  now += 60_000;
  const controller = new AbortController();
  setImmediate(() => controller.abort());
  await assert.rejects(log.append("aborted", { signal: controller.signal }), { name: "AbortError" });
});

/** A NAT gateway. It answers the next bytes of a forgotten connection with a reset, or not at all. */
async function gatewayTo(t: TestContext, node: Node) {
  const known = new Set<Socket>();
  const server = createServer((inner) => {
    const outer = connect(Number(new URL(node.url).port), "127.0.0.1");
    known.add(inner.on("close", () => outer.destroy()));
    for (const socket of [inner, outer]) socket.on("error", () => {});
    inner.pipe(outer).pipe(inner);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const forget = (resets: boolean) => {
    for (const inner of known) {
      inner.unpipe().resume();
      if (resets) inner.on("data", () => inner.resetAndDestroy());
    }
    known.clear();
  };
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, forget };
}

/** Each line is a number of concurrent writers. The wall clock jumps before it, and the timers notice nothing. */
const INSTANCE = `import { createInterface } from "node:readline";
  import { Client } from "flexlog";
  const append = () => new Client({ url: process.argv[1] }).color("a").append("tea");
  for await (const line of createInterface(process.stdin)) {
    const before = Date.now;
    Date.now = () => before() + 1_200_000;
    const writers = Array.from({ length: Number(line) }, () => append().then(append).then(append));
    console.log(await Promise.all(writers).then(() => "ok", String));
  }`;

test("after a thaw behind a gateway that forgets, appends without a key succeed once", { skip }, async (t) => {
  const node = await Node.up();
  t.after(() => node.kill());
  const gateway = await gatewayTo(t, node);
  const instance = spawn(process.execPath, ["--input-type=module", "--eval", INSTANCE, gateway.url]);
  t.after(killOnExit(instance));
  const lines = createInterface(instance.stdout);
  for (const [round, writers] of [1, 1, 10, 1, 10, 10, 2].entries()) {
    instance.kill("SIGSTOP");
    gateway.forget(round !== 5);
    instance.stdin.write(`${writers}\n`);
    instance.kill("SIGCONT");
    assert.deepEqual(await once(lines, "line"), ["ok"]);
  }
  const log = new Client({ url: node.url }).color("a");
  assert.equal((await texts(log.records())).length, 3 * 35);
  assert.deepEqual((await log.last())?.tags, []);
});
