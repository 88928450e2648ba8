// The API, through the in-memory worker.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { type Context, type Definition, type Keyed, Failure, RetryAfter, fn, keyed, table } from "flexlog-functions";
import { TestWorker } from "flexlog-functions/testing";

import { add, approve, functions, lateAwait, tour } from "./programs/functions.js";
import { TOUR } from "./support/expected.js";

const cells = table<unknown>("cells");
const counters = table<number>("counters");

function setUp<O>(run: (ctx: Context) => Promise<O> | O, ...others: Definition[]) {
  const f = fn("f", run);
  return { f, worker: new TestWorker({ functions: [f, ...functions, ...others], now: 0 }) };
}

function call<O>(run: (ctx: Context) => Promise<O> | O, ...others: Definition[]) {
  const { f, worker } = setUp(run, ...others);
  return worker.call(f);
}

const isStuck = (message: RegExp) => ({ name: "StuckError", message });

test("the tour has the same result as with a real worker", async () => {
  assert.deepEqual(await new TestWorker({ functions }).call(tour, "t/"), TOUR);
});

test("a failure reaches the caller, and undefined becomes null", async () => {
  await assert.rejects(
    call((ctx) => ctx.call(add.key("ann"), -1)),
    new Failure("'ann' has too little"),
  );
  assert.equal(await call(() => undefined), null);
});

test("parse checks the input", async () => {
  const parse = (input: unknown) => (typeof input === "number" ? input : assert.fail("expected a number"));
  const double = fn("double", (_, input) => input * 2, { parse });
  const worker = new TestWorker({ functions: [double] });
  assert.equal(await worker.call(double, 2), 4);
  await assert.rejects(worker.call(fn("double"), "2"), new Failure("invalid input for 'double': expected a number"));
});

test("calls of one key run in order, and one that would wait for itself fails", async () => {
  const slow = keyed("counter.slow", async (ctx) => {
    await ctx.sleep({ hours: 1 });
    await ctx.write(counters, ctx.key, 10);
  });
  const ordered = (ctx: Context) => Promise.all([ctx.call(slow.key("k")), ctx.call(add.key("k"), 1)]);
  assert.deepEqual(await call(ordered, slow), [null, 11]);

  const cross: Keyed<string, void> & Definition = keyed("counter.cross", async (ctx, other: string) => {
    await ctx.sleep(1);
    await ctx.call(add.key(other), 1);
  });
  const worker = new TestWorker({ functions: [cross, add] });
  await assert.rejects(worker.call(cross.key("a"), "a"), { kind: "deadlock" });
  const both = await Promise.allSettled([worker.call(cross.key("a"), "b"), worker.call(cross.key("b"), "a")]);
  assert.deepEqual(both.map(({ status }) => status).toSorted(), ["fulfilled", "rejected"]);
});

test("sleeps and delayed calls follow the virtual clock", async () => {
  const { f, worker } = setUp(async (ctx) => {
    await ctx.send(add.key("later"), 1, { after: { days: 2 } });
    await ctx.sleep({ days: 1 });
    return ctx.now();
  });
  const id = await worker.send(f, undefined, { idempotencyKey: "once" });
  assert.equal(await worker.send(f, undefined, { idempotencyKey: "once" }), id);
  await worker.advance(86_399_999);
  assert.equal(worker.hasEnded(id), false);
  assert.equal(await worker.result(id), 86_400_000);
  assert.deepEqual(worker.entries(counters), []);
  await worker.advance({ days: 1 });
  assert.deepEqual(worker.entries(counters), [["later", 1]]);
});

test("an effect is retried by its policy with one key, and is not run by replays", async () => {
  const seen: [number, number][] = [];
  const keys = new Set<string>();
  const { f, worker } = setUp(async (ctx) => {
    const retry = { attempts: 5, first: 1000, factor: 3, longest: 5000 };
    const effect = ({ number, idempotencyKey }: { number: number; idempotencyKey: string }) => {
      seen.push([number, worker.now]);
      keys.add(idempotencyKey);
      throw number === 4 ? new RetryAfter("busy", 50) : new Error(`down ${number}`);
    };
    await ctx.run("e", effect, retry);
  });
  await assert.rejects(worker.call(f), new Failure("down 5"));
  assert.deepEqual(Object.fromEntries(seen), { 1: 0, 2: 1000, 3: 4000, 4: 9000, 5: 9050 });
  assert.deepEqual([seen.length, keys.size], [5, 1]);
});

test("an effect that never succeeds fails the test", async () => {
  const hopeless = call((ctx) => ctx.run("e", () => assert.fail("down")));
  await assert.rejects(hopeless, isStuck(/effect 'e' has failed 1000 times, last with: down/));
});

test("an attempt is aborted when it times out or loses a race", async () => {
  let aborted = 0;
  const hang = ({ signal }: { signal: AbortSignal }) => once(signal, "abort").then(() => void aborted++);
  const f = fn("f", async (ctx) => {
    await assert.rejects(ctx.run("e", hang, { attempts: 2, timeout: 1000 }), /longer than 1 s/);
    return (await ctx.race({ effect: ctx.run("e", hang), timeout: ctx.sleep(10) })).winner;
  });
  assert.equal(await new TestWorker({ functions: [f], effectWait: 20 }).call(f), "timeout");
  assert.equal(aborted, 3);
});

test("an effect may use the test's worker", async () => {
  const { f, worker } = setUp(async (ctx): Promise<unknown> => {
    const approval = ctx.promise();
    await ctx.run("ask", () => worker.resolve(approval.id, "yes"));
    return [await approval, ctx.now()];
  });
  assert.deepEqual(await worker.call(f), ["yes", 0]);
});

test("an effect that is not awaited keeps its retries, and calls go on", async () => {
  let mails = 0;
  const { f, worker } = setUp((ctx) => {
    ctx.run("mail", () => assert.ok(++mails === 3));
    ctx.call(add.key("k"), 5, { after: { days: 1 } });
    ctx.sleep({ days: 7 });
    // None of these failures is an unhandled rejection.
    ctx.call(add.key("poor"), -1);
    ctx.call(add.key("poor"), -1).then(() => {});
    ctx.call(add.key("poor"), -1).finally(() => {});
    return "done";
  });
  assert.equal(await worker.call(f), "done");
  assert.deepEqual([mails, worker.now], [3, 300]);
  await worker.advance({ days: 1 });
  assert.equal(worker.read(counters, "k"), 5);
});

test("native combinators follow the order of the answers", async () => {
  const order = await call(async (ctx) => {
    const ended: number[] = [];
    const branch = async (seconds: number) => {
      await ctx.sleep({ seconds });
      ended.push(await ctx.run("e", () => seconds));
    };
    const branches = [3, 1, 2].map(branch);
    await Promise.race(branches);
    ended.push(0);
    await Promise.all(branches);
    return ended;
  });
  assert.deepEqual(order, [1, 0, 2, 3]);
});

test("Promise.any fails a call if all its operations fail, and passes on a cancellation", async () => {
  const overdraw = (ctx: Context) => ["a", "b"].map((key) => ctx.call(add.key(key), -1));
  const failing = call((ctx) => Promise.any(overdraw(ctx)));
  await assert.rejects(failing, new Failure("'a' has too little; 'b' has too little"));
  const withBug = call((ctx) => Promise.any([...overdraw(ctx), ctx.sync().then(() => JSON.parse("{"))]));
  await assert.rejects(withBug, isStuck(/AggregateError.*JSON/));

  const { f, worker } = setUp((ctx) => Promise.any([...overdraw(ctx), ctx.promise()]));
  const id = await worker.send(f);
  await worker.cancel(id);
  await assert.rejects(worker.result(id), { kind: "cancelled" });
});

test("a helper may fail before it is awaited", async () => {
  const worker = new TestWorker({ functions });
  await assert.rejects(worker.call(lateAwait, false), new Failure("declined"));
  await assert.rejects(worker.call(lateAwait, true), isStuck(/a planted bug/));
});

test("a race takes the first listed of settled operations, passes on a failure, and nests", async () => {
  const result = await call(async (ctx) => {
    const settled = { slow: ctx.sleep(2), fast: ctx.sleep(1) };
    await ctx.sleep(3);
    await assert.rejects(ctx.race([ctx.call(add.key("k"), -1), ctx.promise()]), /too little/);
    const nested = await ctx.race({ inner: ctx.race([ctx.promise(), ctx.sleep(1)]), outer: ctx.sleep(2) });
    return [(await ctx.race(settled)).winner, nested];
  });
  assert.deepEqual(result, ["slow", { winner: "inner", value: { winner: 1, value: null } }]);
});

test("promises are resolved and rejected from outside", async () => {
  const worker = new TestWorker({ functions });
  const first = await worker.send(approve, "a");
  const second = await worker.send(approve, "b");
  await assert.rejects(worker.result(first), /cannot end: it waits for promise/);
  await assert.rejects(worker.resolve(`${first}-9`), /no call waits/);
  assert.deepEqual(worker.promises(), [`${first}-0`, `${second}-0`]);
  await worker.resolve(`${first}-0`, "yes");
  await worker.reject(`${second}-0`, "no");
  assert.equal(await worker.result(first), "yes");
  await assert.rejects(worker.result(second), new Failure("no"));
});

test("a cancellation reaches callees, and spares shielded operations", async () => {
  const { f, worker } = setUp((ctx) => ctx.call(approve, "a"));
  const id = await worker.send(f);
  await worker.cancel(id);
  await assert.rejects(worker.result(id), { kind: "cancelled" });
  assert.equal(worker.read(counters, "a"), 7);

  const undoing = await worker.send(approve, "b");
  await worker.reject(`${undoing}-0`, "no");
  await worker.cancel(undoing);
  await assert.rejects(worker.result(undoing), new Failure("no"));
  assert.equal(worker.read(counters, "b"), 7);
});

test("a cancellation stays pending until the function has seen it", async () => {
  const child = fn("child", async (ctx) => {
    ctx.sleep({ days: 1 });
    await ctx.shielded().sleep(1000);
    const kind = await ctx.sleep(1).catch((error: Failure) => error.kind);
    await ctx.sleep(1);
    return kind;
  });
  const { f, worker } = setUp(async (ctx) => {
    const id = await ctx.send(child);
    await ctx.sleep(10);
    await ctx.cancel(id);
    return id;
  }, child);
  assert.equal(await worker.result(await worker.call(f)), "cancelled");
});

test("appended records and the trace context are visible", async () => {
  const { f, worker } = setUp((ctx) => ctx.append("audit", { text: ctx.traceparent ?? "", tags: ["t"] }));
  await worker.call(f, undefined, { traceparent: "00-trace" });
  assert.deepEqual(worker.records("audit"), [
    { color: "audit", number: "1.1", tags: ["t"], time: 0, text: "00-trace" },
  ]);
});

test("an append without records fails", async () => {
  await assert.rejects(
    call((ctx) => ctx.append("audit", [])),
    { name: "Failure", message: /1 to 1000 records/ },
  );
});

test("values that JSON would change are refused with their path", async () => {
  const circle: unknown[] = [];
  circle.push(circle);
  const cases: [unknown, string][] = [
    [NaN, "$ is NaN"],
    [{ a: [0, { "b c": -Infinity }] }, '$.a[1]["b c"] is -Infinity'],
    [{ a: 1n }, "$.a is a bigint"],
    [[undefined], "$[0] is undefined"],
    [{ a: new Map() }, "$.a is an instance of Map"],
    [new Set(), "$ is an instance of Set"],
    [new Date(0), "$ is an instance of Date"],
    [Buffer.of(1), "$ is an instance of Buffer"],
    [{ toJSON: () => 1 }, "$.toJSON is a function"],
    [Symbol("s"), "$ is a symbol"],
    ["\ud800", "$ is a string with a lone surrogate"],
    [{ "\udc00": 1 }, '$["\\udc00"] is a string with a lone surrogate'],
    [circle, "$[0] is a circular reference"],
  ];
  for (const [value, expected] of cases) {
    const uses: ((ctx: Context) => unknown)[] = [
      () => value,
      (ctx) => void ctx.write(cells, "k", value),
      (ctx) => ctx.call(fn("echo"), value),
    ];
    for (const use of uses) {
      await assert.rejects(
        call(use),
        (error: Error) => error.name === "StuckError" && error.message.includes(expected),
      );
    }
  }
});

test("a value that is too large is a failure", async () => {
  for (const value of ["x".repeat(2 << 20), "€".repeat(3 << 20)]) {
    const uses = [
      () => value,
      (ctx: Context) => ctx.write(cells, "k", value),
      (ctx: Context) => ctx.run("e", () => value),
    ];
    for (const use of uses) await assert.rejects(call<unknown>(use), { name: "Failure", message: /more than/ });
  }
});

test("misuse makes the call stuck, with advice", async () => {
  let runs = 0;
  const cases: [(ctx: Context) => unknown, RegExp][] = [
    [() => JSON.parse("{"), /threw SyntaxError.*throw a Failure/s],
    [(ctx) => ctx.run("e", () => ctx.read(cells, "k")), /an effect uses ctx/],
    [(ctx) => ctx.run("e", () => setTimeout(1).then(() => ctx.random())), /an effect uses ctx/],
    [(ctx) => ((sleep) => ctx.run("e", () => sleep))(ctx.sleep(1)), /awaits an operation/],
    [() => setTimeout(0), /not from ctx/],
    [(ctx) => ctx.sync().then(() => setTimeout(0)), /not from ctx/],
    [(ctx) => ((lost) => ctx.race([lost, ctx.sync()]).then(() => lost))(ctx.promise()), /had been dropped/],
    [(ctx) => ctx.race([]), /at least one/],
    [(ctx) => ctx.race([Promise.resolve() as never]), /use Promise.race/],
    [(ctx) => ctx.run("e", Promise.resolve() as never), /must be a function/],
    [(ctx) => ctx.run("e", () => {}, { tries: 1 } as never), /'tries' of effect 'e' is unknown/],
    [(ctx) => ctx.run("e", () => {}, { attempts: 0 }), /an integer from 1/],
    [(ctx) => ctx.run("e", () => {}, { timeout: 0 }), /must be positive/],
    [(ctx) => ctx.append("c", { base64: "-_" }), /standard base64/],
    [(ctx) => ctx.sleep("5s" as never), /not a duration/],
    [(ctx) => ctx.sleep({ second: 5 } as never), /not a duration/],
    [(ctx) => ctx.sleepUntil(new Date("never")), /valid Date/],
    [(ctx) => ctx.read(cells, 5 as never), /must be a string/],
    [(ctx) => ctx.scan(cells, { limit: 0 }), /from 1 to 1000/],
    [(ctx) => ctx.append("c", "text" as never), /either the string 'text' or 'base64'/],
    [(ctx) => ctx.call(add.key("k"), 1, { delay: 1 } as never), /'delay' of a call is unknown: expected one of after/],
    [(ctx) => ctx.send(add.key("k"), 1, 5 as never), /must be an object/],
    [(ctx) => ctx.append("c", { text: "", tag: "t" } as never), /'tag'.*text, base64, tags/],
    [(ctx) => ctx.scan(cells, "k1" as never), /must be an object with any of: prefix, after, limit/],
    [(ctx) => ctx.entries(cells, { prefx: "k" } as never).next(), /'prefx'/],
    [(ctx) => ctx.run("e", () => {}, 3 as never), /must be an object/],
    [(ctx) => ctx.call(add as never), /choose a key/],
    [(ctx) => ctx.call(fn("missing")), /has no function 'missing': add it.*'functions'/],
    [(ctx) => ctx.write(cells, "k", Math.random()), /not deterministic/],
    [() => runs++, /not deterministic/],
  ];
  for (const [run, expected] of cases) await assert.rejects(call(run), isStuck(expected));
});

test("a refused operation fails, and is reported unless it is awaited", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const cases: [(ctx: Context) => Promise<unknown>, RegExp][] = [
    [(ctx) => ctx.write(cells, "k".repeat(500), "x".repeat(1_044_000)), /more than 1044480/],
    [(ctx) => ctx.write(cells, "k", "x".repeat(9e6)), /more than 8 MiB/],
    [(ctx) => ctx.send(fn("echo"), "x".repeat(2e6)), /more than 1044480/],
    [(ctx) => ctx.send(fn(add.name), 1), /none was given/],
    [(ctx) => ctx.call(fn(add.name), 1), /none was given/],
    [(ctx) => ctx.append("c", [{ text: "x".repeat(1 << 20) }, { base64: "eA==" }]), /2 records with 1048577 bytes/],
    [(ctx) => ctx.append("c", { text: "x", tags: [..."12345678"] }), /at most 7 tags/],
    [(ctx) => ctx.scan(cells, { limit: 2000 }), /from 1 to 1000/],
  ];
  for (const [operate, message] of cases) {
    warn.mock.resetCalls();
    await assert.rejects(call(operate), { name: "Failure", message });
    assert.equal(warn.mock.callCount(), 0);
    for (const rest of [() => {}, (ctx: Context) => ctx.sleep(1)]) {
      warn.mock.resetCalls();
      const ended = call((ctx) => {
        void operate(ctx);
        return rest(ctx);
      });
      if (/write|send|append/.test(String(operate))) await assert.rejects(ended, isStuck(message));
      else await ended.then(() => assert.match(String(warn.mock.calls[0]?.arguments[0]), message));
    }
  }
});
