// The combinators of Promise, pools, and effects that are still open when the function ends.

import { AsyncLocalStorage } from "node:async_hooks";

import { type Context, Failure, type RetryPolicy } from "flexlog-functions";
import pLimit from "p-limit";

import { pause, perform, program } from "./support.js";

const ONCE = { attempts: 1 };
const THREE_COPIES = {
  input: ["a", "b", "c"],
  result: ["ok copy/a", "ok copy/b", "ok copy/c"],
  effects: { "copy/a": 1, "copy/b": 1, "copy/c": 1 },
};

function copy(ctx: Context, file: string, retry?: RetryPolicy) {
  return ctx.run("copy", (attempt) => perform(attempt, `copy/${file}`), retry);
}

program(
  "all_with_async_helpers",
  {
    input: ["a", "b"],
    result: ["ok index/a", "ok index/b"],
    effects: { "copy/a": 1, "copy/b": 1, "index/a": 1, "index/b": 1 },
  },
  async (ctx, files: string[]) => {
    const pipelines = files.map(async (file) => {
      await copy(ctx, file);
      return ctx.run("index", (attempt) => perform(attempt, `index/${file}`));
    });
    const receipts = await Promise.all(pipelines);
    await pause(ctx);
    return receipts;
  },
);

program("all_settled", { result: ["fulfilled", "rejected"], effects: { "copy/a": 1, "copy/b": 1 } }, async (ctx) => {
  const outcomes = await Promise.allSettled([copy(ctx, "a"), copy(ctx, "b?fail=1", ONCE)]);
  await pause(ctx);
  return outcomes.map(({ status }) => status);
});

program("any_skips_a_failure", { result: "ok copy/b", effects: { "copy/a": 1, "copy/b": 1 } }, async (ctx) => {
  const copies = [copy(ctx, "a?fail=1", ONCE), copy(ctx, "b")];
  const receipt = await Promise.any(copies);
  await Promise.allSettled(copies);
  await pause(ctx);
  return receipt;
});

program("any_without_a_success", { result: 2, effects: { "copy/a": 1, "copy/b": 1 } }, async (ctx) => {
  try {
    return await Promise.any([copy(ctx, "a?fail=1", ONCE), copy(ctx, "b?fail=1", ONCE)]);
  } catch (error) {
    await pause(ctx);
    return error instanceof AggregateError && error.errors.length;
  }
});

program("race_against_a_deadline", { answer: "a", result: "ok copy/a", effects: { "copy/a": 1 } }, async (ctx) => {
  const deadline = ctx.sleep({ hours: 1 }).then(() => Promise.reject(new Failure("expired")));
  return copy(ctx, await Promise.race([pause<string>(ctx), deadline]));
});

program("deadline_wins", { result: "ok escalate", effects: { escalate: 1 } }, async (ctx) => {
  const { winner } = await ctx.race({ reply: ctx.promise(), deadline: ctx.sleep(50) });
  await pause(ctx);
  return winner === "reply" ? "answered" : ctx.run("escalate", (attempt) => perform(attempt, "escalate"));
});

program("loser_is_awaited_later", { result: ["cached", "ok copy/a"], effects: { "copy/a": 3 } }, async (ctx) => {
  const fresh = copy(ctx, "a?fail=2", { first: 10 });
  const receipts = [await Promise.race([Promise.resolve("cached"), fresh]), await fresh];
  await pause(ctx);
  return receipts;
});

program("reduce_chains_steps", THREE_COPIES, async (ctx, files: string[]) => {
  const start = Promise.resolve<string[]>([]);
  return files
    .reduce((chain, file) => chain.then(async (receipts) => [...receipts, await copy(ctx, file)]), start)
    .finally(() => pause(ctx));
});

program("p_limit", THREE_COPIES, async (ctx, files: string[]) => {
  const limit = pLimit(2);
  const receipts = await Promise.all(files.map((file) => limit(() => copy(ctx, file))));
  await pause(ctx);
  return receipts;
});

program("pool_with_race", THREE_COPIES, async (ctx, files: string[]) => {
  const running = new Set<Promise<unknown>>();
  const receipts: string[] = [];
  for (const file of files) {
    const task: Promise<unknown> = copy(ctx, file)
      .then((receipt) => receipts.push(receipt))
      .finally(() => running.delete(task));
    running.add(task);
    if (running.size === 2) await Promise.race(running);
  }
  await Promise.all(running);
  await pause(ctx);
  return receipts.toSorted();
});

program("async_generator", THREE_COPIES, async (ctx, files: string[]) => {
  async function* copies(): AsyncGenerator<string> {
    for (const file of files) yield await copy(ctx, file);
  }
  const receipts = [];
  for await (const receipt of copies()) {
    receipts.push(receipt);
    if (receipts.length === 2) await pause(ctx);
  }
  return receipts;
});

const tenants = new AsyncLocalStorage<string>();

program(
  "async_local_storage_in_an_effect",
  { input: "acme", result: "ok bill/acme", effects: { "bill/acme": 1 } },
  (ctx, tenant: string) => {
    return tenants.run(tenant, async () => {
      await pause(ctx);
      return ctx.run("bill", (attempt) => perform(attempt, `bill/${tenants.getStore()}`));
    });
  },
);

program("unawaited_effect_is_retried", { result: "placed", effects: { receipt: 3 } }, async (ctx) => {
  await pause(ctx);
  void ctx.run("receipt", (attempt) => perform(attempt, "receipt?fail=2"), { attempts: 10, first: 10 });
  return "placed";
});

program("unawaited_effect_is_interrupted", { result: "placed", effects: { receipt: 1 } }, async (ctx) => {
  void ctx.run("receipt", (attempt) => perform(attempt, "receipt?pause=1"));
  return "placed";
});

program("unawaited_effect_with_a_catch", { result: "placed", effects: { receipt: 2 } }, async (ctx) => {
  await pause(ctx);
  ctx.run("receipt", (attempt) => perform(attempt, "receipt?fail=1"), { first: 10 }).catch(() => "not sent");
  return "placed";
});

program("unawaited_helper", { result: "placed", effects: { "copy/a": 2, "copy/b": 2 } }, async (ctx) => {
  async function backUp(): Promise<void> {
    await copy(ctx, "a?fail=1", { first: 10 });
    await copy(ctx, "b?fail=1", { first: 10 });
  }
  await pause(ctx);
  void backUp();
  return "placed";
});

program(
  "for_each_starts_effects",
  { input: ["a", "b"], result: "started", effects: { "copy/a": 2, "copy/b": 2 } },
  async (ctx, files: string[]) => {
    await pause(ctx);
    files.forEach((file) => copy(ctx, `${file}?fail=1`, { first: 10 }));
    return "started";
  },
);

program(
  "loser_of_a_race_is_not_retried",
  { result: "ok copy/a", effects: { "copy/a": 1, "copy/b": 1 } },
  async (ctx) => {
    const cached = copy(ctx, "a");
    await cached;
    await pause(ctx);
    return Promise.race([cached, copy(ctx, "b?fail=2", { first: 10 })]);
  },
);

program("sibling_of_a_failure_is_not_retried", { failure: "no stock", effects: { "copy/a": 1 } }, async (ctx) => {
  await pause(ctx);
  return Promise.all([copy(ctx, "a?fail=2", { first: 10 }), Promise.reject(new Failure("no stock"))]);
});
