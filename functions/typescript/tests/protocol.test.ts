// The messages that the handler sends, and its replies to bad requests.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { type Context, Failure, RetryAfter, fetchHandler, fn, keyed, table } from "flexlog-functions";

import { ID, IDLE, KEY, Signer, TYPE, answer, attempt, parseLines, post } from "./support/wire.js";
import { replies, repliesTo, start } from "./support/wire.js";

const cells = table<unknown>("cells");
const echo = fn("echo", (_, input: unknown) => input);
const f = (run: (ctx: Context) => unknown) => fn("f", run);
const CANCELLED = { done: undefined, fail: { kind: "cancelled", message: "cancelled" }, cancellation: true };

test("the manifest has the version, the functions and their limits", async () => {
  const limits = [{ concurrency: 10 }, { rate: 5, period: { minutes: 1 }, per: "/customer" as const }];
  const functions = [
    keyed("a.b", () => {}, { limits: [{ concurrency: 1, per: "key" }] }),
    fn("c", () => {}, { limits }),
  ];
  const response = await fetchHandler({ functions, version: 7, allowUnsigned: true })(post(['[{"describe":{}}]\n']));
  assert.equal(response.headers.get("content-type"), TYPE);
  const { version } = JSON.parse(readFileSync(new URL("../../package.json", import.meta.url), "utf8"));
  assert.deepEqual(parseLines(await response.text())[0].manifest, {
    protocol: 2,
    revision: 3,
    sdk: `typescript/${version}`,
    version: 7,
    streaming: true,
    functions: [
      { name: "a.b", keyed: true, limits: [{ concurrency: 1, per: "key" }] },
      { name: "c", keyed: false, limits: [{ concurrency: 10 }, { rate: 5, seconds: 60, per: "/customer" }] },
    ],
  });
});

test("invalid definitions are refused at once", () => {
  assert.throws(() => fn(""), /must not be empty/);
  assert.throws(() => fn("f", () => {}, { limits: [{ concurrency: 0 }] }), /positive integer/);
  assert.throws(() => fn("f", () => {}, { limits: [{ concurrency: 1, per: "key" }] }), /has no keys/);
  assert.throws(() => fn("f", () => {}, { limits: [{ rate: 1, period: 0 }] }), /period must be positive/);
  assert.throws(() => fetchHandler({ functions: [echo, echo] }), /two functions are named 'echo'/);
  assert.throws(() => fetchHandler({ functions: [echo], version: 1.5 }), /invalid version/);
  // @ts-expect-error A reference has no code.
  assert.throws(() => fetchHandler({ functions: [fn("elsewhere")] }), /has no code/);
});

test("every operation has the specified form", async () => {
  const all = f((ctx) => {
    const shielded = ctx.shielded();
    ctx.read(cells, "k");
    ctx.write(cells, "k", { a: [1], b: undefined });
    ctx.delete(cells, "k");
    ctx.scan(cells, { prefix: "p", after: "q", limit: 5 });
    shielded.call(keyed("g").key("k"), 1, { after: 1500 });
    shielded.send(fn("h"));
    shielded.run("e", () => {}, { attempts: 3, first: 10, factor: 1.5, longest: { hours: 1 }, timeout: 2000 });
    ctx.sleep(-250);
    shielded.sleepUntil(new Date(5000));
    assert.equal(shielded.promise().id, `${ID}-9`);
    ctx.append("orders", [{ text: "t", tags: ["x"] }, { base64: "AA==" }]);
    ctx.cancel("other");
    ctx.sync();
  });
  const retry = { attempts: 3, first: 0.01, factor: 1.5, longest: 3600, timeout: 2 };
  const records = [
    { text: "t", tags: ["x"] },
    { base64: "AA==", tags: [] },
  ];
  const sent = await replies(all, start("f"));
  const { memo } = sent[6].effect;
  assert.match(memo, /^[0-9a-z]{1,7}$/);
  assert.deepEqual(sent, [
    { read: { op: 0, table: "cells", key: "k" } },
    { write: { op: 1, table: "cells", key: "k", value: { a: [1] } } },
    { delete: { op: 2, table: "cells", key: "k" } },
    { scan: { op: 3, table: "cells", prefix: "p", after: "q", limit: 5 } },
    { call: { op: 4, function: "g", key: "k", input: 1, after: 1.5, shield: true } },
    { send: { op: 5, function: "h", input: null } },
    { effect: { op: 6, name: "e", retry, shield: true, memo } },
    { sleep: { op: 7, seconds: 0 } },
    { sleep: { op: 8, until: 5000, shield: true } },
    { promise: { op: 9, shield: true } },
    { append: { op: 10, color: "orders", records } },
    { cancel: { op: 11, id: "other" } },
    { sync: { op: 12 } },
    IDLE,
  ]);
});

test("an attempt reports its result, a failure, a final failure or a pause", async (t) => {
  t.mock.method(console, "error", () => {});
  const cases: [() => unknown, object][] = [
    [() => undefined, { done: null }],
    [
      () => Promise.reject(new Error("fetch failed", { cause: new Error("refused") })),
      { fail: "fetch failed: refused" },
    ],
    [() => Promise.reject("\ud800"), { fail: "\ufffd" }],
    [() => Promise.reject(new Failure("declined")), { fail: "declined", final: true }],
    [() => Promise.reject(new RetryAfter("busy", { minutes: 2 })), { fail: "busy", after: 120 }],
  ];
  for (const [effect, outcome] of cases) {
    const sent = await replies(
      f((ctx) => ctx.run("e", effect)),
      start("f"),
      attempt(0, 2),
    );
    const { stack, ...attempted } = sent[2].attempted;
    assert.deepEqual([attempted, sent.length], [{ op: 0, number: 2, ...outcome }, 3]);
    assert.equal(stack !== undefined, "fail" in outcome);
  }
});

test("eager turns start the effects that are unlimited and not dropped, with the specified keys", async () => {
  const eager = f((ctx) => {
    const key = (attempts?: number) => ctx.run("a", ({ idempotencyKey }) => idempotencyKey, { attempts });
    key(2);
    key().drop();
    key();
  });
  const sent = await replies(eager, start("f", null, { eager: true }));
  assert.deepEqual(
    sent.filter((reply) => reply.effect).map((reply) => reply.effect.started),
    [undefined, undefined, true],
  );
  // FNV-1a of "a" is e40c292c.
  assert.deepEqual(sent.slice(-2), [IDLE, { attempted: { op: 2, number: 1, done: `${ID}-e40c292c-2` } }]);
});

test("an attempt of an effect with another name runs nothing", async () => {
  let runs = 0;
  const renamed = f((ctx) => ctx.run("refund", () => runs++));
  const sent = await replies(renamed, start("f"), { attempt: { op: 0, number: 1, once: "o", name: "charge" } });
  assert.match(sent.at(-1).stuck.message, /was the effect 'charge', and is now 'refund'/);
  assert.equal(runs, 0);
});

test("an abort reaches the effect, and the response does not wait for it", async () => {
  let signal: AbortSignal | undefined;
  const hangs = f((ctx) => ctx.run("e", (running) => new Promise(() => (signal = running.signal))));
  assert.equal((await replies(hangs, start("f"), attempt(0), { abort: { op: 0, number: 1 } })).length, 2);
  assert.equal(signal?.aborted, true);
});

test("a race drops its losers, and an answer to one only sets the time", async () => {
  const races = f(async (ctx) => {
    const won = await ctx.race([ctx.sleep(1), ctx.promise(), ctx.read(cells, "k")]);
    await ctx.sync().then(() => assert.equal(ctx.now(), 2003));
    return won;
  });
  assert.deepEqual((await replies(races, start("f"), answer(1, "x"), answer(0), answer(3))).slice(4), [
    { drop: { op: 0 } },
    { sync: { op: 3 } },
    IDLE,
    IDLE,
    { end: { done: { winner: 1, value: "x" } } },
  ]);
});

test("a cancellation is observed once, when its error reaches code that awaits it", async () => {
  const waits = f(async (ctx) => {
    const sleeps = [ctx.sleep(1), ctx.sleep(2)];
    await ctx.sync();
    await Promise.allSettled(sleeps);
    await ctx.sleep(3);
  });
  const answers = [answer(0, null, CANCELLED), answer(1, null, CANCELLED), answer(2), answer(3, null, CANCELLED)];
  assert.deepEqual((await replies(waits, start("f"), ...answers)).slice(4), [
    IDLE,
    IDLE,
    { observed: {} },
    { sleep: { op: 3, seconds: 0.003 } },
    IDLE,
    { observed: {} },
    { end: { fail: CANCELLED.fail } },
  ]);
});

test("random numbers never change, since stored calls depend on them", async () => {
  const draws = f((ctx) => [ctx.random(), ctx.uuid()]);
  const expected = [0.3075324017126766, "20486b3b-1c25-4b57-b47f-eb01956ba392"];
  assert.deepEqual((await replies(draws, start("f")))[0].end.done, expected);
});

test("a body may be split anywhere, also within a character", async () => {
  const body = Buffer.from(`\n${JSON.stringify([start("echo", "é€😀\u2028")])}\n`);
  const bytes = [...body].map((byte) => Uint8Array.of(byte));
  assert.deepEqual(await repliesTo(echo, ...bytes), ["", { end: { done: "é€😀\u2028" } }]);
});

test("a bad request makes the call stuck, and says why", async () => {
  const sleeps = f((ctx) => ctx.sleep(1));
  const line = (...messages: object[]) => `${JSON.stringify(messages)}\n`;
  const cases: [string | Uint8Array, RegExp][] = [
    ["nonsense\n", /not JSON/],
    ["{}\n", /must be an array/],
    ["[null]\n", /one member/],
    [line({ describe: {}, start: {} }), /one member/],
    [line({ constructor: {} }), /unknown message 'constructor'/],
    [line({ start: null }), /must hold an object/],
    [line({ start: {} }), /needs the string 'function'/],
    [line(answer(0)), /before 'start'/],
    [line(start("f"), start("f")), /second 'start'/],
    [line(start("f"), { answer: { op: 0, now: 1 } }), /needs 'done'/],
    [line(start("f"), answer(1)), /has not made operation 1/],
    [line(start("f"), attempt(0)), /not an effect/],
    [line(start("g")), /has no function 'g'/],
    [line(start("f", null, { key: "k" })), /is not keyed/],
    ["[]", /does not end with a newline/],
    [Uint8Array.of(0xe9, 10), /not UTF-8/],
    [" ".repeat((16 << 20) + 1), /more than 16 MiB/],
  ];
  for (const [body, expected] of cases) assert.match((await repliesTo(sleeps, body)).at(-1).stuck.message, expected);
});

test("a handler with a version does not run calls of another", async () => {
  const handler = fetchHandler({ functions: [echo], version: 2, allowUnsigned: true });
  const response = await handler(post([`${JSON.stringify([start("echo")])}\n`]));
  assert.match(await response.text(), /stuck.*needs version 1 of 'echo', but the handler has version 2/);
});

test("a number that JavaScript would change is a failure", async () => {
  const withInput = (json: string) => `${JSON.stringify([start("echo", "@")]).replace('"@"', json)}\n`;
  for (const json of ["9007199254740993", '{"a": [-18446744073709551615]}', "1e999"]) {
    assert.match((await repliesTo(echo, withInput(json)))[0].end.fail.message, /cannot hold the number/);
  }
  for (const json of ["9007199254740992", "12345678901234567000", "1e300", '["\\\\","\\",9007199254740993"]']) {
    assert.deepEqual(await repliesTo(echo, withInput(json)), [{ end: { done: JSON.parse(json) } }]);
  }
  const reads = f((ctx) => ctx.read(cells, "k"));
  const body = [`${JSON.stringify([start("f")])}\n`, '[{"answer":{"op":0,"now":1,"done":9007199254740993}}]\n'];
  assert.match((await repliesTo(reads, ...body)).at(-1).end.fail.message, /9007199254740993/);
});

test("a long number in a very deep value fails only that value", async () => {
  const deep = `${"[".repeat(100_000)}9007199254740993${"]".repeat(100_000)}`;
  const waits = f(async (ctx) => {
    const outcomes = await Promise.allSettled([ctx.promise(), ctx.promise(), ctx.promise()]);
    return outcomes.map((outcome) => (outcome.status === "fulfilled" ? outcome.value : outcome.reason.message));
  });
  const line = JSON.stringify([start("f"), answer(0, "@deep"), answer(1, "@id"), answer(2, 2 ** 53)]);
  const sent = await repliesTo(waits, `${line.replace('"@deep"', deep).replace('"@id"', "9007199254740993")}\n`);
  const [tooDeep, inexact, exact] = sent.at(-1).end.done;
  assert.match(tooDeep, /nested more than 1000 levels/);
  assert.match(inexact, /cannot hold the number 9007199254740993/);
  assert.equal(exact, 2 ** 53);
});

test("a worker below the revision is refused with the upgrade step, and no code runs", async () => {
  const never = f(() => assert.fail("it has run"));
  for (const revision of [undefined, 1]) {
    const [reply, ...others] = await replies(never, start("f", null, { revision }), answer(0));
    assert.match(reply.refused, /workers of 0\.1\.3 or later: upgrade all workers, then run .*retry --stuck/);
    assert.ok(JSON.stringify(reply).length <= 200);
    assert.deepEqual(others, []);
  }
});

test("a Temporal.Duration is a duration, unless its length is not fixed", async (t) => {
  t.mock.method(console, "error", () => {});
  const duration = Temporal.Duration.from;
  const waits = f((ctx) => {
    void ctx.sleep(duration("P1DT1H0.0005S"));
    void ctx.sleep(duration("-PT1S"));
    void ctx.send(echo, null, { after: duration("PT2M") });
    return ctx.run("e", () => 1, { first: duration("PT1S"), longest: duration("PT1H"), timeout: duration("PT5S") });
  });
  const [long, negative, { send }, { effect }] = await replies(waits, start("f"));
  assert.deepEqual([long.sleep.seconds, negative.sleep.seconds, send.after], [90_000.0005, 0, 120]);
  assert.deepEqual(effect.retry, { first: 1, longest: 3600, timeout: 5 });
  for (const text of ["P1Y", "P1M", "P1W"]) {
    const sleeps = f((ctx) => ctx.sleep(duration(text)));
    const [{ stuck }] = await replies(sleeps, start("f"));
    assert.match(stuck.message, new RegExp(`a sleep's length is ${text}, .* no fixed length: give it in days`));
  }
});

test("a value that the function could not pass on is a failure when it arrives", async () => {
  const deep: unknown = JSON.parse("[".repeat(1001) + "]".repeat(1001));
  const waits = f((ctx) => ctx.promise());
  for (const [value, expected] of [
    [{ a: "\ud800" }, /\$\.a is a string with a lone/],
    [deep, /nested more than/],
  ] as const) {
    assert.match((await replies(echo, start("echo", value)))[0].end.fail.message, expected);
    assert.match((await replies(waits, start("f"), answer(0, value))).at(-1).end.fail.message, expected);
  }
  const escapedPair = `${JSON.stringify([start("echo", "@")]).replace("@", "\\ud83d\\ude00")}\n`;
  assert.deepEqual(await repliesTo(echo, escapedPair), [{ end: { done: "😀" } }]);
});

test("signed requests are accepted under any of the keys", async () => {
  for (const signingKey of [KEY, `old, ${KEY}`, ["old", KEY]]) {
    const signer = new Signer();
    const request = post([signer.line(), "\n", signer.line(start("echo", "é"))], signer.headers);
    const response = await fetchHandler({ functions: [echo], signingKey })(request);
    assert.deepEqual(parseLines(await response.text()), ["", { end: { done: "é" } }]);
  }
});

test("a request without a valid header is refused", async () => {
  const now = Math.floor(Date.now() / 1000);
  const cases: [string | undefined, Record<string, string>, number, RegExp][] = [
    [undefined, new Signer().headers, 401, /has no signing key/],
    [" , ", new Signer("").headers, 401, /has no signing key/],
    [KEY, { "content-type": TYPE }, 401, /not signed/],
    [KEY, { "content-type": TYPE, "flexlog-signature": "t=x,n,=" }, 401, /invalid FlexLog-Signature/],
    [KEY, new Signer("another").headers, 401, /matches none/],
    [KEY, new Signer(KEY, now - 400).headers, 401, /five minutes/],
    [KEY, new Signer(KEY, now + 400).headers, 401, /five minutes/],
    [KEY, { "content-type": "application/json" }, 415, /flexlog-functions deploy/],
  ];
  for (const [signingKey, headers, status, expected] of cases) {
    const response = await fetchHandler({ functions: [echo], signingKey })(post([], headers));
    assert.equal(response.status, status);
    assert.match(await response.text(), expected);
  }
  assert.equal((await fetchHandler({ functions: [] })(new Request("http://handler.invalid/"))).status, 405);
});

test("a changed, repeated, omitted or unsigned line stops the request", async () => {
  const changes: ((first: string, second: string) => string[])[] = [
    (first, second) => [first, second.replace("ann", "bob")],
    (first) => [first, first],
    (_, second) => [second],
    (first, second) => [first, second.slice(65)],
  ];
  for (const change of changes) {
    const signer = new Signer();
    const request = post(change(signer.line(), signer.line(start("echo", "ann"))), signer.headers);
    const sent = parseLines(await (await fetchHandler({ functions: [echo], signingKey: KEY })(request)).text());
    assert.equal(sent.length, 1);
    assert.match(sent[0].stuck.message, /wrong MAC/);
  }
});

test("a handler that accepts unsigned requests skips MACs", async () => {
  assert.deepEqual(await repliesTo(echo, new Signer("any").line(start("echo", 1))), [{ end: { done: 1 } }]);
});

test("a long replay has one reply for each operation and turn", async () => {
  const count = 10_000;
  const fans = f(async (ctx) => (await Promise.all(Array.from({ length: count }, () => ctx.call(echo, 1)))).length);
  const lines = Array.from({ length: count }, (_, op) => `${JSON.stringify([answer(op, "x".repeat(100))])}\n`);
  const sent = await repliesTo(fans, `${JSON.stringify([start("f")])}\n`, lines.join(""));
  assert.equal(sent.length, 2 * count + 1);
  assert.deepEqual(sent.at(-1), { end: { done: count } });
});

test("a triggered call is stuck if `parse` refuses its input", async () => {
  const parse = (input: unknown) => (Array.isArray(input) ? input : assert.fail("not a list"));
  const count = fn("count", (_, list: unknown[]) => list.length, { parse });
  const reply = async (input: unknown, more = {}) => (await replies(count, start("count", input, more)))[0];
  assert.match((await reply({}, { triggered: true })).stuck.message, /not a list.*needs --batch/);
  assert.match((await reply({})).end.fail.message, /not a list/);
  assert.match((await reply(["\ud800"], { triggered: true })).end.fail.message, /lone surrogate/);
  assert.deepEqual(await reply(["a"], { triggered: true }), { end: { done: 1 } });
});

test("an exception is reported in one line with the user's place, and logged with its stack", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  const [{ stuck }] = await replies(
    f((ctx) => ctx.sleep("two\nlines" as never)),
    start("f"),
  );
  assert.match(stuck.message, /^the function threw TypeError: .*\(in .*protocol\.test\.[jt]s:\d+\)\. .*Failure$/);
  assert.match(String(log.mock.calls[0]?.arguments[0]), /it is stuck: TypeError: .*\n +at /);
});
