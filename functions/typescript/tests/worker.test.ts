// Each runtime with a real worker.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { type ColorRecord, type Definition, Client, Failure, fn, keyed } from "flexlog-functions";
import { serve } from "flexlog-functions/node";

import { add, approvalOf, approve, combine, echo, foreign, lateAwait, tour } from "./programs/functions.js";
import { TOUR } from "./support/expected.js";
import { ENVIRONMENT, WORKER, eventually, launch, newFolder, run, skipWithout } from "./support/processes.js";
import { RUNTIMES } from "./support/runtimes.js";
import { KEY, gate } from "./support/wire.js";

async function startWorker(t: TestContext) {
  const { address } = await launch(t, WORKER, ["serve", "--data", newFolder(), "--listen", "127.0.0.1:0"]);
  const command = (...args: string[]) => run(WORKER, ["--worker", address, ...args], { env: ENVIRONMENT });
  const deploy = async (functions: Definition[]) => {
    const served = await serve({ functions, port: 0, signingKey: KEY, standalone: false });
    t.after(() => served.close());
    await command("deploy", served.url);
    return served;
  };
  return { client: new Client({ url: address }), command, deploy };
}

async function checkValues(client: Client): Promise<void> {
  const value = { text: "é😀\0\n", numbers: [50.660000000000004, 1e300, -1, 2 ** 53], long: "€".repeat(200_000) };
  assert.deepEqual(await client.call(echo, value), value);
  const key = add.key("a/b é");
  const twice = [1, 2].map(() => client.call(key, 5, { idempotencyKey: "€" }));
  assert.deepEqual(await Promise.all(twice), [5, 5]);
  await assert.rejects(client.call(key, -6), new Failure("'a/b é' has too little"));
  assert.equal(await client.result(await client.send(key, 1, { after: 1000 })), 6);
  await assert.rejects(client.call(foreign), { status: 500, callId: /^[0-9a-f]{32}$/, message: /not from ctx/ });
}

async function checkPromises(client: Client): Promise<void> {
  const begin = async (name: string) => {
    const id = await client.send(approve, name);
    return { id, promise: await eventually(async () => (await client.call(approvalOf, name)) ?? assert.fail(name)) };
  };
  const [approved, refused, cancelled] = await Promise.all([begin("a"), begin("b"), begin("c")]);
  await client.resolve(approved.promise, "yes");
  await client.reject(refused.promise, "no");
  await client.cancel(cancelled.id);
  assert.equal(await client.result(approved.id), "yes");
  await assert.rejects(client.result(refused.id), new Failure("no"));
  await assert.rejects(client.result(cancelled.id), { name: "Failure", kind: "cancelled" });
  assert.deepEqual(await Promise.all(["a", "b", "c"].map((name) => client.call(add.key(name), 0))), [0, 7, 7]);
}

async function checkHelpers(client: Client): Promise<void> {
  await assert.rejects(client.call(lateAwait, false), new Failure("declined"));
  assert.deepEqual(await client.call(combine), [null, 1, null, 3, null, 5]);
}

for (const { name, skip, start } of RUNTIMES) {
  test(`a worker runs functions in ${name}`, { skip: skip || skipWithout(WORKER) }, async (t) => {
    const [handler, { client, command }] = await Promise.all([start(t), startWorker(t)]);
    await command("deploy", handler.address);
    const checks = [checkValues, checkPromises, checkHelpers].map((check) => check(client));
    const [result] = await Promise.all([client.call(tour, "t/"), ...checks]);
    assert.deepEqual(result, TOUR);
    const logged = handler.errors().match(/^\S.*/gm) ?? [];
    assert.deepEqual(
      logged.filter((line) => !/attempt \d of effect '(flaky|down)' has failed/.test(line)),
      [],
    );
  });
}

const withWorker = { skip: skipWithout(WORKER) };

test("a function consumes what another has appended, and a trace continues", withWorker, async (t) => {
  const [consumed, onBatch] = gate<ColorRecord[]>();
  const consume = fn("consume", (ctx, batch: ColorRecord[]) => ctx.run("note", () => onBatch(batch)));
  const produce = fn("produce", async (ctx) => {
    await ctx.append("orders", [{ text: "é", tags: ["ann"] }, { base64: "/w==" }]);
    return ctx.traceparent;
  });
  const { client, command, deploy } = await startWorker(t);
  await deploy([consume, produce]);
  const trace = "0af7651916cd43dd8448eb211c80319c";
  const traceparent = await client.call(produce, undefined, { traceparent: `00-${trace}-b7ad6b7169203331-01` });
  assert.equal(traceparent?.split("-")[1], trace);

  await command("consumer", "set", "orders", "--color", "orders", "--function", "consume", "--batch", "2");
  const records = (await consumed).map(({ number, time, ...rest }) => {
    assert.match(number, /^\d+\.\d+$/);
    assert.equal(typeof time, "number");
    return rest;
  });
  assert.deepEqual(records, [
    { color: "orders", tags: ["ann"], text: "é" },
    { color: "orders", tags: [], base64: "/w==" },
  ]);
});

test("old calls finish on the old handler, and new ones follow the new limits", withWorker, async (t) => {
  const [asked, onAsk] = gate<string>();
  const before = fn("job", async (ctx) => {
    const approval = ctx.promise<string>();
    await ctx.run("ask", () => onAsk(approval.id));
    return approval;
  });
  const after = fn(
    "job",
    async (ctx) => {
      const began = await ctx.run("begin", () => performance.now());
      await ctx.sleep(100);
      return { began, ended: await ctx.run("end", () => performance.now()) };
    },
    { limits: [{ concurrency: 1, per: "/customer" }] },
  );
  const { client, deploy } = await startWorker(t);
  await deploy([before]);
  const id = await client.send(before);
  const promise = await asked;
  await deploy([after]);
  await client.resolve(promise, "old");
  assert.equal(await client.result(id), "old");

  const job = fn<{ customer: string }, { began: number; ended: number }>("job");
  const input = { customer: "ann" };
  const [one, other] = await Promise.all([client.call(job, input), client.call(job, input)]);
  assert.ok(one.ended < other.began || other.ended < one.began);
});

test("an effect that runs while its handler stops is recorded, and does not run again", withWorker, async (t) => {
  const [started, onStart] = gate();
  const [released, release] = gate();
  let runs = 0;
  const charge = fn("charge", async (ctx) => {
    const first = await ctx.run("charge", async () => {
      onStart();
      await released;
      return ++runs;
    });
    return [first, await ctx.run("mail", () => "sent", { attempts: 1 })];
  });
  const { client, deploy } = await startWorker(t);
  const stopping = await deploy([charge]);
  const id = await client.send(charge);
  await started;
  const closed = stopping.close();
  release();
  await closed;
  const port = Number(new URL(stopping.url).port);
  const next = await serve({ functions: [charge], port, signingKey: KEY, standalone: false });
  t.after(() => next.close());
  assert.deepEqual([await client.result(id), runs], [[1, "sent"], 1]);
});

test("a worker keeps the envelope of a result", withWorker, async (t) => {
  const f = fn("f", async (ctx) => {
    const match = await ctx.run("match", () => /(?<id>é)/.exec("aé"));
    return [match?.index, match?.groups?.id, String(await ctx.run("count", () => 7n))];
  });
  const { client, deploy } = await startWorker(t);
  await deploy([f]);
  assert.deepEqual(await client.call(f), [1, "é", "7"]);
});

test("a worker fails the wait of code that a cancellation has not reached", withWorker, async (t) => {
  const [cleaned, onClean] = gate<void>();
  const f = fn("f", async (ctx) => {
    void ctx.promise().catch(() => ctx.run("clean", () => onClean()));
    await ctx.shielded().run("pack", () => client.cancel(ctx.id).then(() => cleaned));
    return ctx.run("ship", () => "shipped").catch(() => ctx.run("unpack", () => "unpacked"));
  });
  const { client, deploy } = await startWorker(t);
  await deploy([f]);
  assert.equal(await client.call(f), "unpacked");
});

test("a replay from the journal notices swapped effects, and reads their envelopes", withWorker, async (t) => {
  t.mock.method(console, "error", () => {});
  const effects = [() => 1n, () => 2n];
  let isBroken = true;
  const bill = fn("bill", async (ctx) => {
    const invoices = await Promise.all(effects.map((effect) => ctx.run("invoice", effect)));
    assert.ok(!isBroken, "a planted bug");
    return invoices.join();
  });
  const { client, command, deploy } = await startWorker(t);
  await deploy([bill]);
  const id = await client.send(bill);
  await assert.rejects(client.result(id), /a planted bug/);
  effects.reverse();
  await command("retry", id);
  await eventually(() => assert.rejects(client.result(id), /in another order/));
  effects.reverse();
  isBroken = false;
  await command("retry", id);
  assert.equal(await eventually(() => client.result(id)), "1,2");
});

test("a worker retries an effect that nothing awaits, but not the loser of a race", withWorker, async (t) => {
  t.mock.method(console, "error", () => {});
  t.mock.method(console, "warn", () => {});
  const attempts: string[] = [];
  const f = fn("f", async (ctx) => {
    void ctx.run("receipt", ({ number }) => assert.equal(attempts.push(`receipt ${number}`) && number, 3));
    const loser = ctx.run("quote", () => assert.fail(`down ${attempts.push("quote")}`), { first: { hours: 1 } });
    return Promise.race([loser, ctx.sleep(1).then(() => "placed")]);
  });
  const { client, deploy } = await startWorker(t);
  await deploy([f]);
  assert.equal(await client.call(f), "placed");
  assert.deepEqual(attempts.toSorted(), ["quote", "receipt 1", "receipt 2", "receipt 3"]);
});

test("a call keeps its generated defaults when it is replayed from the journal", withWorker, async (t) => {
  t.mock.method(console, "error", () => {});
  let isBroken = true;
  const parse = () => ({ id: crypto.randomUUID(), at: new Date() });
  const f = fn(
    "f",
    async (ctx, { id, at }) => {
      const began = ctx.now();
      const charged = await ctx.run("charge", () => id);
      assert.ok(!isBroken, "a planted bug");
      return [charged === id, +at - began];
    },
    { parse },
  );
  const { client, command, deploy } = await startWorker(t);
  await deploy([f]);
  const id = await client.send(f, {} as never);
  await assert.rejects(client.result(id), /a planted bug/);
  isBroken = false;
  await command("retry", id);
  assert.deepEqual(await eventually(() => client.result(id)), [true, 0]);
});

test("a function takes messages from a client and from a function once, in order", withWorker, async (t) => {
  const chat = keyed("chat", async (ctx) => {
    const lines: string[] = [];
    while (lines.at(-1) !== "bye") lines.push(await ctx.receive<string>("line"));
    return lines;
  });
  const leave = fn("leave", (ctx) => ctx.sendMessage(chat.key("k"), "line", "bye"));
  const { client, deploy } = await startWorker(t);
  await deploy([chat, leave]);
  const id = await client.send(chat.key("k"));
  assert.equal(await client.sendMessage(chat.key("k"), "line", "hi"), id);
  for (const idempotencyKey of ["é", "é", undefined]) await client.sendMessage(id, "line", "yes", { idempotencyKey });
  await assert.rejects(client.sendMessage(id, "line", "no", { idempotencyKey: "é" }), { status: 409 });
  await client.call(leave);
  assert.deepEqual(await client.result(id), ["hi", "yes", "yes", "bye"]);
});

// A call is suspended after a second.
for (const milliseconds of [50, 1500]) {
  test(`a late signal does not beat a timer of the runtime after ${milliseconds} ms`, withWorker, async (t) => {
    const [warned, onWarning] = gate<number>();
    t.mock.method(console, "warn", () => onWarning(Date.now()));
    const f = fn("f", (ctx) => Promise.race([ctx.signal("answer"), setTimeout(milliseconds, "too late")]));
    const { client, deploy } = await startWorker(t);
    await deploy([f]);
    const id = await client.send(f);
    const firedAt = await warned;
    await eventually(() => assert.ok(Date.now() > firedAt + 1));
    await client.signal(id, "answer", "approved");
    await assert.rejects(client.result(id), /such as fetch\(\) or a timer/);
  });
}
