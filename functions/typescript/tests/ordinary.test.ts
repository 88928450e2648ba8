// Ordinary JavaScript gives the right result, or a stuck call that says why.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { randomInt, randomUUID } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";

import { type Context, type MessageContext, Failure, fetchHandler, fn, keyed, table } from "flexlog-functions";
import { TestWorker } from "flexlog-functions/testing";

import { ID, IDLE, answer, attempt, gate, parseLines, post, replies, repliesTo, start } from "./support/wire.js";

function call<O, I>(run: (ctx: MessageContext, input: I) => Promise<O> | O, parse?: (input: unknown) => I) {
  return new TestWorker({ functions: [fn("f", run, { parse })], now: 0 }).call(fn<object, O>("f"), {});
}

function callStrictly<O, I>(run: (ctx: MessageContext, input: I) => Promise<O> | O, parse?: (input: unknown) => I) {
  return new TestWorker({ functions: [fn("f", run, { parse })], strict: true }).call(fn<object, O>("f"), {});
}

const isStuck = (message: RegExp) => ({ name: "StuckError", message });
const ignore = () => {};

test("effects of one name that change places in a replay are detected", async () => {
  const effects = [() => "ann", () => "bob"];
  const swaps = call(async (ctx) => {
    effects.push(effects.shift() ?? assert.fail());
    await Promise.all(effects.map((effect) => ctx.run("invoice", effect)));
  });
  await assert.rejects(swaps, isStuck(/in another order/));
});

const DAY = 86_400_000;
const HASH_OF_ANN = 243870122;

test("whatever parse derives from the clock is as of the call's start", async () => {
  const now = 1_700_000_000_123;
  class Stamp {
    readonly #at = new Date();
    toJSON = () => this.#at.toUTCString();
  }
  const utc = new Intl.DateTimeFormat("en", { timeZone: "UTC" });
  const forms: [() => unknown, unknown][] = [
    [() => new Date(Date.now() + DAY + 1), "2023-11-15T22:13:20.124Z"],
    [() => new Stamp(), "Tue, 14 Nov 2023 22:13:20 GMT"],
    [() => Date.now().toString(36), now.toString(36)],
    [() => Math.floor(Date.now() / 1000), 1_700_000_000],
    [() => new Date().getUTCFullYear(), 2023],
    [() => Date(), new Date(now).toString()],
    [() => [utc.format(), utc.formatToParts().at(-1)?.value], ["11/14/2023", "2023"]],
    [() => [Temporal.Now.instant(), Temporal.Now.plainDateISO("UTC")], ["2023-11-14T22:13:20.123Z", "2023-11-14"]],
    [Date.now, now],
    [
      (
        (read) => () =>
          `until ${read() + DAY}`
      )(Date.now),
      `until ${now + DAY}`,
    ],
  ];
  for (const [stamp, expected] of forms) {
    const f = fn("f", (_, input) => JSON.stringify(input), { parse: () => Object.freeze({ stamp: stamp() }) });
    const done = JSON.stringify({ stamp: expected });
    assert.deepEqual(await replies(f, start("f", {}, { now })), [{ end: { done } }], String(stamp));
  }
  assert.ok(Date.now() > now + DAY);
});

test("parse may recognize the class Date by its identity", async () => {
  const declared = Date;
  const parsers = [
    (due: number) => ({ due: declared === Date ? new Date(due) : due, at: new Date().toISOString() }),
    (due: number) => (assert.equal(Date, declared), { due: new Date(due), at: new Date().toISOString() }),
  ];
  for (const parse of parsers) {
    const options = { parse: (input: unknown): { due: unknown; at: string } => parse(input as number) };
    const f = fn("f", (_, { due, at }) => [due instanceof Date, at], options);
    const sent = await replies(f, start("f", DAY, { now: 1_700_000_000_123 }));
    assert.deepEqual(sent, [{ end: { done: [true, "2023-11-14T22:13:20.123Z"] } }]);
  }
});

test("a time that was in the future when the call began stays valid", async () => {
  const original = Date;
  const parse = (input: unknown) => {
    assert.ok(new Date(input as number) > new Date(), "in the past");
    return { due: input, created: new Date() };
  };
  const f = fn("f", (_, { due, created }) => [due, +created], { parse });
  const now = 1_700_000_000_123;
  assert.deepEqual(await replies(f, start("f", now + DAY, { now })), [{ end: { done: [now + DAY, now] } }]);
  assert.match(JSON.stringify(await replies(f, start("f", now - DAY, { now }))), /in the past/);
  assert.equal(Date, original);
});

test("a time that follows from the input stays, even if it is the present", async (t) => {
  const now = Date.UTC(2030, 0, 31);
  t.mock.method(Date, "now", () => now);
  const parse = (input: unknown) => {
    const due = Date.parse((input as { ordered: string }).ordered) + 30 * DAY;
    return { day: new Date(due).toISOString().slice(0, 10), seconds: due / 1000, fixed: now + DAY };
  };
  const [{ end }] = await replies(
    fn("f", (_, input) => input, { parse }),
    start("f", { ordered: "2030-01-01" }),
  );
  assert.deepEqual(end.done, { day: "2030-01-31", seconds: now / 1000, fixed: now + DAY });
});

test("a call is stuck if parse refuses its input only in a replay", async () => {
  const f = fn("f", (ctx) => ctx.sleep(1), { parse: () => assert.fail("in the past") });
  const [{ stuck }] = await replies(f, start("f", null, { triggered: true }), answer(0));
  assert.deepEqual(stuck, {
    message: "'parse' refuses an input that it has accepted: in the past. Relax that check",
    crashed: false,
  });
});

test("a call keeps its random defaults, and may log them", async () => {
  class Order {
    id = randomUUID();
    lines = [{ id: Math.random() }];
  }
  const parsers: ((input: unknown) => unknown)[] = [
    () => randomUUID(),
    () => new Order(),
    () => Object.freeze({ order: Object.freeze(new Order()) }),
    () => ({ id: new URL(`id:${randomUUID()}`), ids: new Set([Math.random()]), big: BigInt(randomInt(2 ** 40)) }),
    () => ({ name: `order-${Date.now()}-${randomUUID()}` }),
    (input) => Object.assign(input as object, { id: randomUUID(), ...(input as object) }),
  ];
  for (const parse of parsers) {
    const seen = await callStrictly(async (ctx, input) => {
      const logged = inspect(input, { depth: null });
      const charged = await ctx.run("charge", () => logged);
      await ctx.write(table("orders"), "k", logged);
      return [charged, await ctx.run("ship", () => logged), logged];
    }, parse);
    assert.equal(new Set(seen).size, 1, seen.join());
  }
});

test("a replay takes the defaults from the first memo, wherever that comes", async () => {
  const parse = () => ({ id: randomUUID() });
  const f = fn("f", (ctx, { id }) => ctx.sync().then(() => ctx.run("e", () => id)), { parse });
  const begin = start("f", {});
  const [, , { effect }, , { attempted }] = await replies(f, begin, answer(0), attempt(1));
  const messages = [begin, answer(0), { attempt: { op: 1, number: 2, once: "", memo: effect.memo } }];
  for (const lines of [[messages], messages.map((message) => [message])]) {
    const sent = await repliesTo(f, ...lines.map((line) => `${JSON.stringify(line)}\n`));
    assert.deepEqual(sent.slice(4), [{ attempted: { ...attempted, number: 2 } }]);
  }
});

test("a random default that a call cannot keep causes a warning, or stops it at an operation", async (t) => {
  t.mock.method(console, "warn", ignore);
  const parse = () => ({ id: randomUUID() });
  const writes = call((ctx, { id }) => ctx.write(table("orders"), id, 1), parse);
  await assert.rejects(writes, isStuck(/not deterministic/));
  const many = () => Array.from({ length: 100 }, () => ({ id: randomUUID() }));
  const reads = callStrictly((ctx, lines) => ctx.run("e", () => lines.map(({ id }) => id)), many);
  await assert.rejects(reads, isStuck(/generates \$\[\]\.id anew.*ctx\.uuid/));
  assert.equal(await call((ctx, lines) => ctx.run("e", () => lines.filter(({ id }) => id).length), many), 100);
});

test("a call keeps a default that changes, and gets one that is added", async (t) => {
  t.mock.method(console, "warn", ignore);
  let defaults: object = {};
  const parse = () => ({ ...defaults });
  const moves = (next: object) => (ctx: Context, input: object) => {
    return ctx.run("deploy", () => void (defaults = next)).then(() => input);
  };
  defaults = { region: "east" };
  assert.deepEqual(await callStrictly(moves({ region: "east", gift: 0 }), parse), { region: "east", gift: 0 });
  assert.deepEqual(await call(moves({ region: "west" }), parse), { region: "east" });
  await assert.rejects(callStrictly(moves({ region: "north" }), parse), isStuck(/\$\.region has a new default/));
});

test("the hash of arguments is that of stored calls, and leaves out the input", async () => {
  const hash = async (parse?: () => unknown) => {
    const f = fn("f", (ctx) => ctx.run("e", ignore, { arguments: "ann" }), { parse });
    return (await replies(f, start("f", {})))[0].effect.arguments;
  };
  const parse = () => ({ currency: "EUR" });
  assert.deepEqual([await hash(), await hash(parse)], [HASH_OF_ANN, HASH_OF_ANN]);
});

test("arguments tell apart effects of one name and one code", async () => {
  const customers = ["ann", "bob"];
  const invoices = (ctx: Context) =>
    Promise.all(customers.map((customer) => ctx.run("invoice", () => customer, { arguments: customer })));
  assert.deepEqual(await call(invoices), customers);
  const swaps = call((ctx) => (customers.push(customers.shift() ?? assert.fail()), invoices(ctx)));
  await assert.rejects(swaps, isStuck(/in another order/));
});

test("an array from an effect keeps its properties", async () => {
  const found = await call(async (ctx) => {
    const { rows } = await ctx.run("e", () => ({ rows: Object.defineProperty([7], "count", { value: 3 }) }));
    const match = await ctx.run("e", () => /(?<id>\d)/.exec("a5".padEnd(2 ** 21)));
    return [rows, Reflect.get(rows, "count"), match?.index, match?.groups?.id];
  });
  assert.deepEqual(found, [[7], 3, 1, "5"]);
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

test("a successful function's effect keeps its retries unless it may have lost a race", async (t) => {
  t.mock.method(console, "warn", ignore);
  t.mock.method(console, "error", ignore);
  type Use = (mail: () => Promise<unknown>, ctx: Context) => unknown;
  const attempts = async (use: Use) => {
    let count = 0;
    const send = () => assert.ok(++count >= 5);
    await call(async (ctx) => void (await use(() => ctx.run("mail", send, { first: DAY, longest: DAY }), ctx))).catch(
      ignore,
    );
    return count;
  };
  const helper = async (mail: () => Promise<unknown>) => void (await mail());
  const kept: Use[] = [
    (mail) => void mail(),
    (mail, ctx) => (void mail(), ctx.sleep(1)),
    (mail, ctx) => (void mail().catch(ignore), ctx.run("other", ignore)),
    (mail, ctx) => (void mail().then(ignore).catch(ignore), ctx.sleep(1)),
    (mail, ctx) => (void helper(mail), ctx.write(table("orders"), "k", 1)),
    (mail, ctx) => void ctx.run("first", ignore).then(mail),
  ];
  for (const use of kept) assert.equal(await attempts(use), 5, String(use));
  const lost: Use[] = [
    (mail, ctx) => Promise.race([mail(), ctx.sleep(1)]),
    (mail, ctx) => Promise.race([mail().then(ignore).catch(ignore), ctx.sleep(1)]),
    (mail, ctx) => Promise.any([helper(() => mail().finally(ignore)), ctx.sleep(1)]),
    (mail, ctx) => ((deadline) => deadline.then(() => Promise.race([mail(), deadline])))(ctx.sleep(1)),
    (mail, ctx) => Promise.all([mail(), ctx.run("e", () => Promise.reject(new Failure("no")))]).catch(ignore),
    (mail) => (void mail(), Promise.reject(new Failure("no"))),
  ];
  for (const use of lost) assert.equal(await attempts(use), 1, String(use));
});

test("after the function's end no loser is retried, and only shielded effects begin", async (t) => {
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

  const fail = fn("f", (ctx) => (void ctx.run("e", down), Promise.reject(new Failure("no"))));
  const [, idle, { attempted }] = await replies(fail, start("f"), attempt(0, 2));
  assert.deepEqual([idle, attempted.final, steps.length], [{ idle: { returned: true } }, true, 3]);
});

test("each attempt sees the asynchronous context of its ctx.run", async () => {
  const tenant = new AsyncLocalStorage<string>();
  const query = (ctx: Context) =>
    Promise.all(["a", "b"].map((name) => tenant.run(name, () => ctx.run("e", () => tenant.getStore()))));
  assert.deepEqual(await call(query), ["a", "b"]);
  const sent = await replies(fn("f", query), start("f", null, { eager: true }), attempt(0, 2), attempt(0, 3));
  assert.deepEqual(
    sent.filter((reply) => reply.attempted).map(({ attempted }) => attempted.done),
    ["a", "b", "a", "a"],
  );
});

test("a helper's own exception causes a warning only if it is never caught", async (t) => {
  t.mock.method(console, "warn", ignore);
  const run = (catches: boolean, begin = callStrictly) =>
    begin(async (ctx) => {
      const helper = ctx.sync().then(() => assert.fail("out of stock"));
      await ctx.sleep(1);
      return catches && helper.catch((error: Error) => error.message);
    });
  assert.equal(await run(true), "out of stock");
  await assert.rejects(run(false), isStuck(/never awaited this error.*out of stock/));
  assert.equal(await run(false, call), false);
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

  const [{ notify }] = await replies(approve, start("approve"));
  assert.deepEqual(notify, { op: 0, name: "approval", value: true, function: "order", key: "k" });
});

test("the properties of an array are read from a stored note", async () => {
  const f = fn("f", async (ctx) => Reflect.get((await ctx.run("e", () => ({ rows: [0] }))).rows, "count"));
  const bits = [...Buffer.from('[[["rows"],[["count","é"]]]]')].map((byte) => byte.toString(2).padStart(8, "0"));
  const note = bits.join("").replaceAll("0", " ").replaceAll("1", "\t");
  const line = `${JSON.stringify([start("f"), answer(0, { rows: [7] })])}\n`.replace('"done":{', `$&\t\t\t${note}`);
  assert.deepEqual((await repliesTo(f, line)).at(-1), { end: { done: "é" } });
});

test("a function takes each message once, in order, and a dropped wait takes none", async () => {
  const chat = keyed("chat", async (ctx) => {
    const lines: unknown[] = [];
    while (lines.at(-1) !== "bye") {
      const first = await ctx.race({ line: ctx.receive<string>("line"), idle: ctx.sleep(lines.length && DAY) });
      lines.push(first.value);
    }
    return lines;
  });
  const leave = fn("leave", (ctx) => ctx.sendMessage(chat.key("k"), "line", "bye"));
  const worker = new TestWorker({ functions: [chat, leave], strict: true });
  const id = await worker.send(chat.key("k"), undefined, { after: 1 });
  await worker.sendMessage(id, "other", 1);
  for (const idempotencyKey of ["a", "a", undefined]) await worker.sendMessage(id, "line", "hi", { idempotencyKey });
  await assert.rejects(worker.sendMessage(id, "line", "no", { idempotencyKey: "a" }), { status: 409 });
  await worker.advance(DAY + 1);
  assert.equal(await worker.sendMessage(chat.key("k"), "line", "back"), id);
  await worker.call(leave);
  assert.deepEqual(await worker.result(id), ["hi", "hi", null, "back", "bye"]);
  await assert.rejects(worker.call(leave), { name: "Failure", message: /no unfinished call for message 'line'/ });
});

test("a repeated wait for a signal is logged once", async (t) => {
  const warn = t.mock.method(console, "warn", ignore);
  const loops = fn("loops", async (ctx) => {
    ctx.signal("dropped").drop();
    for (const name of ["dropped", "say", "say", "say"]) await ctx.signal(name);
  });
  const journal = [start("loops"), ...[1, 2, 3, 4].map((op) => answer(op))];
  await replies(loops, ...journal);
  await replies(loops, ...journal);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /waits again for the signal 'say'/);
});

test("a strict test worker fails on a repeated signal, and on a wait that would swallow a message", async (t) => {
  t.mock.method(console, "warn", ignore);
  const repeats = callStrictly(async (ctx) => {
    await ctx.sendSignal(ctx.id, "go");
    return [await ctx.signal("go"), await ctx.signal("go")];
  });
  await assert.rejects(repeats, isStuck(/waits again for the signal 'go'/));
  const swallows = callStrictly(async (ctx) => {
    await Promise.race([ctx.receive("m").then(String), ctx.sleep(1)]);
    return ctx.receive("m");
  });
  await assert.rejects(swallows, isStuck(/still open.*ctx\.race/));
});

test("the loser of Promise.race takes no message until it is awaited again", async () => {
  const taken = callStrictly(async (ctx) => {
    const kept = ctx.receive("b");
    for (const _ of [1, 2]) await Promise.race([ctx.receive("a"), kept, ctx.sleep(1)]);
    await Promise.all([ctx.sendMessage(ctx.id, "a", 1), ctx.sendMessage(ctx.id, "b", 2)]);
    return [await ctx.receive("a"), await kept];
  });
  assert.deepEqual(await taken, [1, 2]);
});

test("unread messages for a key pass to its next call", async () => {
  const turn = keyed("turn", async (ctx) => {
    const number = await ctx.receive<number>("n");
    void ctx.receive("n");
    await ctx.signal("end");
    return number;
  });
  const worker = new TestWorker({ functions: [turn] });
  const first = await worker.send(turn.key("k"));
  for (const number of [1, 2, 3]) await worker.sendMessage(turn.key("k"), "n", number);
  await worker.signal(first, "end");
  const second = await worker.send(turn.key("k"));
  await worker.signal(second, "end");
  assert.deepEqual([await worker.result(first), await worker.result(second)], [1, 2]);
});

test("a failing effect's stack reaches the log and the worker", async (t) => {
  const error = t.mock.method(console, "error", ignore);
  function printLabel(): never {
    throw Object.assign(new Error("no label", { cause: new RangeError("no paper") }), { token: "a secret" });
  }
  const f = fn("f", (ctx) => ctx.run("ship", printLabel));
  const sent = await replies(f, start("f"), attempt(0, 2), attempt(0, 3));
  const { stack } = sent[2].attempted;
  assert.match(stack, /^Error: no label\n +at .*printLabel.*\nCaused by: RangeError: no paper/s);
  assert.deepEqual(
    error.mock.calls.map(({ arguments: logged }) => logged),
    [[`call ${ID} of 'f': attempt 2 of effect 'ship' has failed: ${stack}`]],
  );

  const [{ stuck }] = await replies(fn("f", printLabel), start("f"));
  assert.deepEqual([stuck.crashed, /printLabel/.test(stuck.stack)], [true, true]);
  assert.equal((await replies(f, start("unknown")))[0].stuck.crashed, false);
});

test("keys that rotate are no swap while the recipients keep their order", async (t) => {
  t.mock.method(console, "warn", ignore);
  const keys = ["one", "two"];
  const invite = (ctx: Context) => {
    keys.reverse();
    const mail = (guest: string, key?: string) => ctx.run("mail", () => key && guest);
    return Promise.all(["ann", "bob"].map((guest, index) => mail(guest, keys[index])));
  };
  assert.deepEqual(await call(invite), ["ann", "bob"]);
  await assert.rejects(callStrictly(invite), isStuck(/have the same code/));
});

test("providers that rotate are no swap, although their code changes places", async (t) => {
  const warn = t.mock.method(console, "warn", ignore);
  const providers = [(guest: string) => () => `east ${guest}`, (guest: string) => () => `west ${guest}`];
  const invite = (ctx: Context) => {
    const order = [...providers.splice(1), ...providers.splice(0)];
    providers.push(...order);
    return Promise.all(order.map((via, index) => ctx.run("invite", via(index === 0 ? "ann" : "bob"))));
  };
  assert.deepEqual(
    (await call(invite)).map((sent) => sent.slice(5)),
    ["ann", "bob"],
  );
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /'invite' are in another order/);
});

test("arguments that only differ in a replay cause a warning", async (t) => {
  t.mock.method(console, "warn", ignore);
  const run = (ctx: Context) => ctx.run("e", () => 7, { arguments: randomUUID() });
  assert.equal(await call(run), 7);
  await assert.rejects(callStrictly(run), isStuck(/other code or arguments/));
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
  const sent = await replies(f, start("f"), ...answers);
  assert.deepEqual([sent.filter((each) => each.unaware).length, sent.at(-1)], [1, { end: { done: "7" } }]);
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

/** The last reply of a replay that makes other effects than the first run. */
async function replayWith(first: (() => unknown)[], second: (() => unknown)[]) {
  let effects = first;
  const f = fn("f", (ctx) => Promise.all(effects.map((effect) => ctx.run("e", effect))).then(ignore));
  const begin = start("f");
  const made = (await replies(f, begin)).filter((reply) => reply.effect);
  effects = second;
  return (await replies(f, begin, ...made.map(({ effect: { op, memo } }) => answer(op, null, { memo })))).at(-1);
}

const invoiceOf =
  (customer: number, token = randomUUID()) =>
  () => [customer, token];
const invoicesOf = (customers: number[]) => customers.map((customer) => invoiceOf(customer));

test("a handler tells effects that change places from a new build and from fresh values", async () => {
  const effects = [() => "ann", () => "bob"];
  assert.match((await replayWith(effects, effects.toReversed())).stuck.message, /in another order/);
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
    assert.ok((await replies(bill, start("bill", by), answer(0), answer(1))).at(-1).end);
    counts.push(warn.mock.callCount());
  }
  assert.deepEqual(counts, [0, 0, 1, 1]);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /'bill': its effects 'fetch' have the same code.*arguments/);
  const sent = await replies(bill, start("bill", "nothing"), answer(0), answer(1));
  assert.match(sent.find((each) => each.warning).warning.message, /^its effects 'fetch'/);
});

const notify = () => "ann";

test("an effect may be corrected although a later one of its name has its old code", async (t) => {
  t.mock.method(console, "warn", ignore);
  let first = notify;
  const f = fn("f", (ctx) => ctx.run("e", first).then(() => ctx.run("e", notify)));
  const begin = start("f");
  const [
    {
      effect: { memo },
    },
  ] = await replies(f, begin);
  first = () => "Ann";
  assert.deepEqual((await replies(f, begin, answer(0, 1, { memo }), answer(1, 2, { memo }))).at(-1), {
    end: { done: 2 },
  });
  assert.match((await replies(f, begin, answer(0, 1, { memo }), attempt(1))).at(-1).stuck.message, /another order/);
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

test("a loop over a received list in another order does not act on another item's result", async (t) => {
  t.mock.method(console, "warn", ignore);
  const customers = ["ann", "bob", "cy"].map((name, index) => ({ id: index + 7, name, plan: "free" }));
  type Customer = (typeof customers)[number];
  let mails = 0;
  const acts: ((ctx: Context, customer: Customer) => Promise<unknown>)[] = [
    (ctx, { name }) => ctx.run("mail", () => mails++, { arguments: name }),
    (ctx, { id }) => ctx.write(table("invoices"), String(id), 1),
  ];
  for (const given of [(each: Customer) => each, ({ id }: Customer) => ({ id, month: "May" })]) {
    for (const act of acts) {
      let isReplay = false;
      const f = fn("f", async (ctx, input: { customers: Customer[] }) => {
        for (const customer of isReplay ? input.customers.toReversed() : input.customers) {
          await ctx.run("fetch", () => customer.name, { arguments: given(customer) });
          await act(ctx, customer);
        }
      });
      const begin = start("f", { customers });
      const { memo } = (await replies(f, begin))[0].effect;
      assert.deepEqual((await replies(f, begin, answer(0, "ann", { memo }))).at(-1), IDLE);
      isReplay = true;
      const sent = await replies(f, begin, answer(0, "ann", { memo, eager: true }));
      assert.match(sent.at(-1).stuck.message, /'fetch' are in another order/);
    }
  }
  assert.equal(mails, 0);
});

test("a host from the input may vary", async (t) => {
  t.mock.method(console, "warn", ignore);
  let turn = 0;
  const f = fn("f", async (ctx, { hosts, guests }: { hosts: string[]; guests: string[] }) => {
    const host = hosts[turn++ % 2];
    await ctx.run("ping", ignore, { arguments: host });
    await ctx.run("ship", ignore);
    const relay = hosts[turn % 2];
    await ctx.run("find", ignore, { arguments: [guests[0], `${relay}/`] });
    return ctx.run("mail", () => "sent", { arguments: guests[0] });
  });
  const input = { hosts: ["east", "west"], guests: ["ann", "bob"] };
  assert.equal(await new TestWorker({ functions: [f] }).call(f, input), "sent");
});

test("a refused change that nobody awaits makes a successful call stuck", async (t) => {
  t.mock.method(console, "warn", ignore);
  const large = "x".repeat(1_100_000);
  const write = (ctx: Context, value = large) => ctx.write(table("t"), "k", value);
  const helper = async (ctx: Context) => void (await write(ctx));
  const lost: ((ctx: MessageContext) => unknown)[] = [
    (ctx) => void write(ctx),
    (ctx) => void write(ctx, large.repeat(8)),
    (ctx) => (void write(ctx), ctx.sleep(1)),
    (ctx) => void write(ctx).then(ignore).finally(ignore),
    (ctx) => void helper(ctx),
    (ctx) => void ctx.send(fn("f"), large),
    (ctx) => void ctx.append("c", []),
    (ctx) => void ctx.sendMessage("0".repeat(32), "m"),
  ];
  for (const run of lost) await assert.rejects(call(run), isStuck(/never awaited its '\w+', which was refused/));
  const handled: ((ctx: Context) => unknown)[] = [
    (ctx) => void write(ctx).then(ignore).catch(ignore),
    (ctx) => void helper(ctx).catch(ignore),
    (ctx) => ((started) => ctx.sleep(1).then(() => started.catch(ignore)))(helper(ctx)),
    (ctx) => void write(ctx, "small").then(() => write(ctx)),
  ];
  for (const run of handled) assert.equal(await call(run), null, String(run));
  const fails = call((ctx) => (void write(ctx), Promise.reject(new Failure("its own"))));
  await assert.rejects(fails, new Failure("its own"));
});

test("a value that its hidden toJSON would change is refused", async (t) => {
  t.mock.method(console, "error", ignore);
  const login = Object.defineProperty({ password: "sesame" }, "toJSON", { value: () => ({ password: "***" }) });
  await assert.rejects(
    call(() => login),
    isStuck(/changed by its method toJSON/),
  );
});

test("an error cannot forge a line of the log, or control a terminal", async (t) => {
  const error = t.mock.method(console, "error", ignore);
  const f = fn("f", (_, name: string) => Promise.reject(new Error(name)));
  await replies(f, start("f", "a\nforged\x1b[2J\u202e"));
  assert.match(String(error.mock.calls[0]?.arguments[0]), /Error: a\\nforged\\u001b\[2J\\u202e\n +at /);
});
