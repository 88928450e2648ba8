// A run that is replayed after every step equals one that never is. FLEXLOG_EXHAUSTIVE=1 tries more seeds.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { PassThrough, Readable } from "node:stream";
import { test } from "node:test";

import * as sdk from "flexlog-functions";

import { type Program, draw, randomHandler } from "./programs/random.js";
import { DOCS, newFolder, run } from "./support/processes.js";
import { program } from "./support/runtimes.js";
import { IDLE, type Json, TYPE, answer, attempt, parseLines, start } from "./support/wire.js";

const SEEDS = Array.from({ length: process.env.FLEXLOG_EXHAUSTIVE ? 100 : 4 }, (_, seed) => String(seed));
const CANCELLED = { done: undefined, fail: { kind: "cancelled", message: "cancelled" }, cancellation: true };

const withoutStacks = (lines: string) => lines.replace(/,"stack":".*"/g, "");

/** A message to the handler, and its replies. */
interface Step {
  message: object;
  replies: Json[];
  /** The attempt that gave this answer. */
  attempt?: Step;
}

/** Runs a program in one request. It answers in a random order, after it has repeated the steps of `past`. */
async function runLive(release: typeof sdk, input: Program, cancelAt: number, past: Step[] = []): Promise<Step[]> {
  const body = new PassThrough();
  const init = { method: "POST", headers: { "content-type": TYPE }, body, duplex: "half" } as const;
  const response = await randomHandler(release)(new Request("http://handler.invalid/", init));
  const lines = createInterface({ input: Readable.from(response.body ?? []) })[Symbol.asyncIterator]();
  async function send(message: object): Promise<Step> {
    body.write(`${JSON.stringify([message])}\n`);
    const replies = [];
    for (;;) {
      const line = await lines.next();
      assert.ok(!line.done, `seed ${input.seed}: the response has ended`);
      const reply = JSON.parse(withoutStacks(line.value));
      assert.equal(reply.stuck, undefined, `seed ${input.seed}: ${reply.stuck?.message}`);
      replies.push(reply);
      if (reply.idle || reply.end || reply.attempted) return { message, replies };
    }
  }

  const open = new Map<number, { kind: string; isCancellable: boolean; isCancelled: boolean; memo?: string }>();
  let isCancelling = false;
  let isUnaware = false;
  const steps = [await send(start("random", input))];
  for (;;) {
    for (const [kind, { op, shield, done, memo }] of steps.at(-1)?.replies.flatMap(Object.entries<Json>) ?? []) {
      const isCancellable = !shield && ["effect", "promise", "sleep"].includes(kind);
      if (kind === "end") {
        body.end();
        assert.doesNotMatch(JSON.stringify(done), /WRONG/);
        return steps;
      }
      if (kind === "observed") isCancelling = false;
      else if (kind === "drop") open.delete(op);
      else if (!["idle", "unaware", "warning"].includes(kind))
        open.set(op, { kind, memo, isCancellable, isCancelled: isCancellable && (isCancelling || isUnaware) });
      isUnaware = kind === "unaware";
    }
    if (steps.length === cancelAt) {
      isCancelling = true;
      for (const each of open.values()) each.isCancelled = each.isCancellable && each.kind !== "effect";
    }
    const [op, { kind, isCancelled, memo }] =
      [...open][draw(`${input.seed} ${steps.length}`, open.size)] ?? assert.fail();
    open.delete(op);
    const recorded = past[steps.length]?.message;
    if (recorded !== undefined || isCancelled || kind !== "effect") {
      steps.push(await send(recorded ?? answer(op, null, isCancelled ? CANCELLED : {})));
      continue;
    }
    const attempted = await send(attempt(op));
    const { done, fail } = attempted.replies[0].attempted;
    const outcome = { done, memo, fail: fail && { kind: "failed", message: fail } };
    steps.push({ ...(await send(answer(op, null, outcome))), attempt: attempted });
  }
}

const requestOf = (steps: Step[]) => `${JSON.stringify(steps.map(({ message }) => message))}\n`;
const repliesOf = (steps: Step[]) => steps.flatMap(({ replies }) => replies);

/** Without the parts that a worker lets differ between a journal and its replay. */
function comparedOf(steps: Step[]): Json[] {
  const replies = repliesOf(steps).filter((reply) => !reply.warning);
  return replies.map((reply) => {
    if (reply.idle) return IDLE;
    return reply.effect ? { ...reply.effect, memo: undefined, arguments: undefined } : reply;
  });
}

test("random programs do the same when each step is replayed in a new process", async (t) => {
  t.mock.method(console, "warn", () => {});
  const runs = await Promise.all(
    SEEDS.map((seed) => runLive(sdk, { seed, isPlain: false }, draw(`${seed} cancel`, 16))),
  );
  for (let length = 1; runs.some((steps) => steps.length >= length); length++) {
    const replays = runs
      .filter((steps) => steps.length >= length)
      .map((steps) => steps.slice(0, length).concat(steps[length]?.attempt ?? []));
    const options = { input: JSON.stringify(replays.map(requestOf)), stdio: "pipe", maxBuffer: 1 << 28 } as const;
    const responses: string[] = JSON.parse(execFileSync(process.execPath, [program("replay")], options).toString());
    for (const [index, steps] of replays.entries()) {
      assert.deepEqual(parseLines(withoutStacks(responses[index] ?? "")), repliesOf(steps), requestOf(steps));
    }
  }
});

test("calls that fdda944's package has run up to any step finish under this one", async (t) => {
  t.mock.method(console, "warn", () => {});
  const folder = newFolder();
  await run("tar", ["-xf", join(DOCS, "../testing/released/fdda944/built/packages.tar.zst"), "-C", folder]);
  const released: typeof sdk = await import(join(folder, "node_modules/flexlog-functions/dist/index.js"));
  for (const seed of SEEDS) {
    const input = { seed, isPlain: true };
    const before = await runLive(released, input, Infinity);
    for (let length = 1; length <= before.length; length++) {
      const past = before.slice(0, length);
      const after = await runLive(sdk, input, Infinity, past);
      assert.deepEqual(comparedOf(after.slice(0, length)), comparedOf(past), requestOf(past));
      assert.deepEqual(repliesOf(after).at(-1), repliesOf(before).at(-1));
    }
  }
});
