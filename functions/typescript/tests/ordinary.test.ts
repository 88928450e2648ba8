// Ordinary JavaScript gives the right result, or a stuck call that says why.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { type Context, Failure, fetchHandler, fn, keyed } from "flexlog-functions";
import { TestWorker } from "flexlog-functions/testing";

import { IDLE, answer, attempt, gate, parseLines, post, replies, start } from "./support/wire.js";

function call<O, I>(run: (ctx: Context, input: I) => Promise<O> | O, parse?: (input: unknown) => I) {
  return new TestWorker({ functions: [fn("f", run, { parse })], now: 0 }).call(fn<object, O>("f"), {});
}

const isStuck = (message: RegExp) => ({ name: "StuckError", message });
const ignore = () => {};

test("effects of one name that change places in a replay are detected", async () => {
  const effects = [() => "ann", () => "bob"];
  const swaps = call(async (ctx) => {
    effects.push(effects.shift() ?? assert.fail());
    await Promise.all(effects.map((effect) => ctx.run("invoice", effect)));
  });
  await assert.rejects(swaps, isStuck(/not deterministic.*an effect's code/));
});

test("a default from the clock is the call's start, and a random one is refused where it is used", async () => {
  const later = (ctx: Context, input: { at: Date; now: number }) => ctx.sleep(5).then(() => [+input.at, input.now]);
  assert.deepEqual(await call(later, () => ({ at: new Date(), now: Date.now() })), [0, 0]);
  assert.ok(Date.now() > 0);

  let runs = 0;
  const charge = (ctx: Context, input: unknown) => ctx.run(`charge ${JSON.stringify(input)}`, () => runs++);
  const parsers: ((input: unknown) => unknown)[] = [
    () => ({ id: randomUUID() }),
    () => ({ id: new Set([Math.random()]) }),
    () => ({ id: new URL(`id:${randomUUID()}`) }),
    (input) => Object.assign(input as object, { id: randomUUID(), ...(input as object) }),
  ];
  for (const parse of parsers) await assert.rejects(call(charge, parse), isStuck(/gives \$\.id.* another value/));
  assert.equal(runs, 0);
  for (const parse of parsers) assert.equal(await call((ctx) => ctx.run("e", () => 7), parse), 7);
});

test("arguments tell apart effects of one name and one code", async () => {
  const customers = ["ann", "bob"];
  const invoices = (ctx: Context) =>
    Promise.all(customers.map((customer) => ctx.run("invoice", () => customer, { arguments: customer })));
  assert.deepEqual(await call(invoices), customers);
  const swaps = call((ctx) => (customers.push(customers.shift() ?? assert.fail()), invoices(ctx)));
  await assert.rejects(swaps, isStuck(/not deterministic.*option 'arguments'/));
});

test("an array from an effect keeps its properties", async () => {
  const found = await call(async (ctx) => {
    const { rows } = await ctx.run("e", () => ({ rows: Object.defineProperty([7], "count", { value: 3 }) }));
    const match = await ctx.run("e", () => /(?<id>\d)/.exec("a5".padEnd(2 ** 21)));
    return [rows, Reflect.get(rows, "count"), match?.index, match?.groups?.id];
  });
  assert.deepEqual(found, [[7], 3, 1, "5"]);
});

test("a default that changes only later changes the fingerprint of effects", async () => {
  let region = "east";
  const parse = () => ({ region });
  const moves = (ctx: Context) => ctx.run("move", () => (region = "west"));
  const fingerprint = async (revision?: number) =>
    (await replies(fn("f", moves, { parse }), start("f", {}, { revision })))[0].effect.arguments;
  const before = await fingerprint(1);
  assert.equal(await fingerprint(1), before);
  await assert.rejects(call(moves, parse), isStuck(/the parsed input/));
  assert.notEqual(await fingerprint(1), before);
  assert.equal(await fingerprint(), undefined);
});

test("an effect's result comes back unchanged, or as its toJSON", async () => {
  const unchanged = [
    1n,
    NaN,
    "\ud800",
    [undefined],
    new Map([[{ a: 1 }, new Set([-Infinity])]]),
    { $flexlog: ["result", 1] },
  ];
  await call(async (ctx) => {
    for (const value of [...unchanged, unchanged]) assert.deepEqual(await ctx.run("e", () => value), value);
    assert.deepEqual(await ctx.run("e", () => ({ at: new Date(0) })), { at: "1970-01-01T00:00:00.000Z" });
  });
});

test("what cannot be recorded of a result makes the call stuck only if it is used", async () => {
  class Declined {
    rows = [{ id: 7 }];
    owner = this;
  }
  const unwritable = { toJSON: () => assert.fail("no") };
  for (const value of [new Response("ok"), new Declined(), ignore, Symbol("s"), unwritable]) {
    let runs = 0;
    assert.equal(await call((ctx) => ctx.run("e", () => (runs++, value)).then(() => runs)), 1);
  }
  assert.deepEqual(await call(async (ctx) => (await ctx.run("e", () => new Declined())).rows), [{ id: 7 }]);
  const uses: ((ctx: Context) => Promise<unknown>)[] = [
    async (ctx) => (await ctx.run("e", () => new Response("ok"))).ok,
    async (ctx) => (await ctx.run("e", () => new Declined())) instanceof Declined,
    async (ctx) => (await ctx.run("e", () => new Declined())).owner.rows,
  ];
  for (const use of uses)
    await assert.rejects(
      call((ctx) => use(ctx).catch(ignore)),
      isStuck(/--from 0 --answer/),
    );
});

/** Runs an order that is cancelled during its step "pack", and returns the steps that ran. */
async function cancelledOrder(order: (ctx: Context, step: (name: string) => Promise<unknown>) => Promise<unknown>) {
  const steps: string[] = [];
  const f = fn("f", (ctx) => {
    return order(ctx, (name) =>
      ctx.run(name, async () => {
        steps.push(name);
        if (name === "pack") await worker.cancel(ctx.id);
      }),
    );
  });
  const worker: TestWorker = new TestWorker({ functions: [f] });
  await assert.rejects(worker.call(f), { kind: "cancelled" });
  return steps;
}

test("no loser of a race swallows a cancellation", async () => {
  const losers: ((ctx: Context) => Promise<unknown>)[] = [
    (ctx) => ctx.sleep(1000),
    (ctx) => ctx.sleep(1000).catch(ignore),
    (ctx) => ctx.sleep(1000).finally(() => ctx.sync()),
    (ctx) => ctx.promise().catch(() => ctx.sleep(1000)),
    (ctx) => ctx.race([ctx.signal("stop"), ctx.sleep(1000)]),
  ];
  for (const lose of losers) {
    for (const racesAgain of ["never", "before", "with"]) {
      const steps = await cancelledOrder(async (ctx, step) => {
        const [quote, loser] = [step("quote"), lose(ctx)];
        await Promise.race([quote, loser]);
        await step("pack");
        if (racesAgain === "before") await Promise.race([quote, loser]);
        await (racesAgain === "with" ? Promise.all([step("ship"), loser]) : step("ship"));
      });
      assert.deepEqual(steps, ["quote", "pack"], `${lose}, ${racesAgain}`);
    }
  }
});

test("code that has caught a cancellation can undo its steps", async () => {
  for (const isLate of [false, true]) {
    const steps = await cancelledOrder(async (ctx, step) => {
      const [pack, timer] = [step("pack"), ctx.sleep(1000)];
      if (isLate) await pack;
      try {
        await timer;
      } finally {
        await pack;
        await step("unpack");
        await step("refund");
      }
    });
    assert.deepEqual(steps, ["pack", "unpack", "refund"]);
  }
});

test("after the function's end no effect is retried, and only shielded ones begin", async (t) => {
  const warn = t.mock.method(console, "warn", ignore);
  const steps: string[] = [];
  const down = () => assert.fail(`down ${steps.push("down")}`);
  assert.equal(await call((ctx) => Promise.race([ctx.run("e", down), ctx.sleep(150).then(() => "late")])), "late");
  assert.equal(steps.splice(0).length, 2);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /effect 'e': down 2/);

  const fails = call((ctx) => {
    const insist = (): Promise<unknown> => ctx.run("e", down).catch(insist);
    const step = (name: string) => ctx.shielded().run(name, () => steps.push(name));
    return Promise.all([insist(), step("debit").then(() => step("credit")), Promise.reject(new Failure("no"))]);
  });
  await assert.rejects(fails, new Failure("no"));
  assert.deepEqual(steps, ["down", "debit", "credit"]);

  const older = await replies(
    fn("f", (ctx) => void ctx.run("e", down)),
    start("f"),
    attempt(0, 2),
  );
  assert.deepEqual([older[1], older[2].attempted.final, steps.length], [IDLE, true, 3]);
});

test("each attempt sees the asynchronous context of its ctx.run", async () => {
  const tenant = new AsyncLocalStorage<string>();
  const query = (ctx: Context) =>
    Promise.all(["a", "b"].map((name) => tenant.run(name, () => ctx.run("e", () => tenant.getStore()))));
  assert.deepEqual(await call(query), ["a", "b"]);
  const sent = await replies(fn("f", query), start("f", null, { eager: true }), attempt(0, 2), attempt(0, 3));
  assert.deepEqual(
    sent.slice(3).map(({ attempted }) => attempted.done),
    ["a", "b", "a", "a"],
  );
});

test("a helper's own exception is a bug only if it is never caught", async (t) => {
  t.mock.method(console, "error", ignore);
  const run = (catches: boolean) =>
    call(async (ctx) => {
      const helper = ctx.sync().then(() => assert.fail("out of stock"));
      await ctx.sleep(1);
      return catches && helper.catch((error: Error) => error.message);
    });
  assert.equal(await run(true), "out of stock");
  await assert.rejects(run(false), isStuck(/out of stock/));
});

test("every wait gets a signal's first value, sent before or after", async () => {
  const order = keyed("order", async (ctx) => {
    await ctx.race([ctx.signal("paid"), ctx.sleep(0)]);
    return [await ctx.signal("approval"), await ctx.signal("paid"), await ctx.signal("paid")];
  });
  const approve = fn("approve", (ctx) => ctx.sendSignal(order.key("k"), "approval", true));
  const worker = new TestWorker({ functions: [order, approve] });
  const id = await worker.send(order.key("k"));
  assert.equal(await worker.signal(order.key("k"), "paid", 5), id);
  await worker.signal(id, "paid", 5);
  await assert.rejects(worker.signal(id, "paid", 6), { status: 409 });
  await assert.rejects(worker.result(id), /waits for signal 'approval'/);
  await worker.call(approve);
  assert.deepEqual(await worker.result(id), [true, 5, 5]);
  await assert.rejects(worker.call(approve), { name: "Failure", message: /no unfinished call/ });

  const [{ notify }] = await replies(approve, start("approve", null, { revision: 1 }));
  assert.deepEqual(notify, { op: 0, name: "approval", value: true, function: "order", key: "k" });
  assert.match((await replies(approve, start("approve")))[0].stuck.message, /need a newer worker/);
});

test("an earlier SDK reads an array with properties as its elements", async () => {
  const f = fn("f", (ctx) => ctx.run("e", () => ({ match: /(é)/.exec("aé") })));
  assert.deepEqual((await replies(f, start("f"), attempt(0, 1)))[2].attempted.done, { match: ["é", "é"] });
});

test("effects that differ only in what they capture cannot change places", async () => {
  const customers = [{ id: "ann" }, { id: "bob" }];
  const swaps = call((ctx) => {
    customers.push(customers.shift() ?? assert.fail());
    return Promise.all(customers.map((customer) => ctx.run("invoice", () => customer.id)));
  });
  await assert.rejects(swaps, isStuck(/values of 'customer' in another order/));
});

test("a call finishes whose cancellation an earlier SDK has lost", async () => {
  const f = fn("f", async (ctx) => {
    void ctx.promise().catch(() => ctx.sync());
    await ctx.shielded().promise();
    return String(await ctx.run("ship", () => 7n));
  });
  const answers = [
    { answer: { op: 0, now: 0, cancellation: true, fail: { kind: "cancelled", message: "" } } },
    { answer: { op: 1, now: 0, done: null } },
    { encoded_answer: { op: 3, now: 0, done: { $flexlog: ["result", { $flexlog: ["bigint", "7"] }] } } },
  ];
  for (const revision of [0, 1]) {
    const sent = await replies(f, start("f", null, { revision }), ...answers);
    assert.deepEqual([sent.filter((each) => each.unaware).length, sent.at(-1)], [revision, { end: { done: "7" } }]);
  }
});

test("an invalid signal name fails the operation", async () => {
  const failure = { name: "Failure", message: /1 to 256 bytes/ };
  for (const name of ["", "é".repeat(129)]) {
    await assert.rejects(
      call((ctx) => ctx.signal(name)),
      failure,
    );
    await assert.rejects(
      call((ctx) => ctx.sendSignal(ctx.id, name)),
      failure,
    );
  }
});

test("an earlier worker gets no envelope", async (t) => {
  t.mock.method(console, "error", ignore);
  const [map, tagged] = await Promise.all(
    [new Map(), { $flexlog: 1 }].map((value) =>
      replies(
        fn("f", (ctx) => ctx.run("e", () => value)),
        start("f"),
        attempt(0),
      ),
    ),
  );
  assert.match(map?.at(-1).stuck.message, /needs newer workers.*Map.*--answer/);
  assert.deepEqual(tagged?.at(-1).attempted.done, { $flexlog: 1 });
});

/** The last reply of a replay that makes other effects than the first run. */
async function replayWith(first: (() => unknown)[], second: (() => unknown)[]) {
  let effects = first;
  const f = fn("f", (ctx) => Promise.all(effects.map((effect) => ctx.run("e", effect))).then(ignore));
  const begin = start("f", null, { revision: 1 });
  const made = (await replies(f, begin)).slice(0, -1);
  effects = second;
  return (await replies(f, begin, ...made.map(({ effect: { op, memo } }) => answer(op, null, { memo })))).at(-1);
}

const invoiceOf =
  (customer: number, token = randomUUID()) =>
  () => [customer, token];
const invoicesOf = (customers: number[]) => customers.map((customer) => invoiceOf(customer));

test("a handler tells effects that change places from a new build and from fresh values", async () => {
  const effects = [() => "ann", () => "bob"];
  assert.match((await replayWith(effects, effects.toReversed())).stuck.message, /code in another order/);
  assert.ok((await replayWith(effects, [() => "Ann", () => "Bob"])).end);
  assert.ok((await replayWith(invoicesOf([1, 2, 3]), invoicesOf([1, 2, 3]))).end);
});

test("a handler warns once of effects that a replay cannot tell apart", async (t) => {
  const warn = t.mock.method(console, "warn", ignore);
  const bill = fn("bill", async (ctx, by: string) => {
    for (const customer of [1, 2]) {
      const options = by === "arguments" ? { arguments: customer } : {};
      await ctx.run(by === "name" ? `fetch ${customer}` : "fetch", () => customer, options);
    }
  });
  const counts = [];
  for (const by of ["arguments", "name", "nothing", "nothing"]) {
    assert.ok((await replies(bill, start("bill", by, { revision: 1 }), answer(0), answer(1))).at(-1).end);
    counts.push(warn.mock.callCount());
  }
  assert.deepEqual(counts, [0, 0, 1, 1]);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /'bill' has several effects 'fetch'.*arguments/);
});

test("a timer of the runtime makes a call stuck only if it would win a race in virtual time", async () => {
  const wins = call((ctx) => Promise.race([ctx.sleep(60_000), sleep(30_000)]));
  await assert.rejects(wins, isStuck(/such as fetch\(\) or a timer/));
  const timeout = () => new Promise((_, reject) => setTimeout(reject, 30_000, new Error("too late")));
  const rejects = call((ctx) => Promise.race([ctx.sleep(60_000), timeout()]));
  await assert.rejects(rejects, isStuck(/too late/));

  const loses = call(async (ctx) => {
    await Promise.race([ctx.sleep(299), sleep(300)]);
    setTimeout(ignore, 10);
    await ctx.sleep(60_000);
    return "done";
  });
  assert.equal(await loses, "done");
});

test("a timer that fires in a suspended run stops the call only if the next answer came later", async (t) => {
  const outcome = async (now: number) => {
    const [warned, onWarning] = gate();
    t.mock.method(console, "warn", () => onWarning());
    const [timeout, fire] = gate();
    const timeouts = [timeout];
    const f = fn("f", (ctx) => Promise.race([ctx.promise(), timeouts.pop() ?? gate()[0]]));
    const handler = fetchHandler({ functions: [f], allowUnsigned: true });
    const request = async (...messages: object[]) => {
      const response = await handler(post([`${JSON.stringify(messages)}\n`]));
      return parseLines(await response.text()).at(-1);
    };
    assert.deepEqual(await request(start("f")), IDLE);
    fire();
    await warned;
    return request(start("f"), answer(0, "approved", { now }));
  };
  assert.deepEqual(await outcome(2000), { end: { done: "approved" } });
  assert.match((await outcome(Date.now() + 3_600_000)).stuck.message, /or a timer/);
});
