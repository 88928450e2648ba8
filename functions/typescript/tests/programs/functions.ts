// The functions that every runtime serves.

import { Failure, RetryAfter, fn, keyed, table } from "flexlog-functions";

const counters = table<number>("counters");
const approvals = table<string>("approvals");

export const add = keyed("counter.add", async (ctx, amount: number) => {
  const total = ((await ctx.read(counters, ctx.key)) ?? 0) + amount;
  if (total < 0) throw new Failure(`'${ctx.key}' has too little`);
  await ctx.write(counters, ctx.key, total);
  return total;
});

export const echo = fn("echo", (ctx, value: unknown) => ctx.run("copy", () => value), {
  limits: [{ concurrency: 50 }],
});

/** Uses most operations, with a sleep that is long enough for a suspension. */
export const tour = fn("tour", async (ctx, prefix: string) => {
  const uuid = ctx.uuid();
  const totals = await Promise.all([1, 2, 3].map((amount) => ctx.call(add.key(`${prefix}${amount}`), amount)));
  const before = ctx.now();
  await ctx.sleep(1500);
  const slept = ctx.now() - before >= 1500;
  await ctx.delete(counters, `${prefix}2`);
  await ctx.sync();
  const entries = [];
  for await (const entry of ctx.entries(counters, { prefix, limit: 1 })) entries.push(entry);
  const keys = await Promise.all(
    [0, 1].map((index) => ctx.run("ünïcode", ({ idempotencyKey }) => idempotencyKey, { arguments: index })),
  );
  const third = await ctx.run("flaky", ({ number, idempotencyKey }) => {
    if (number === 1) throw new Error(idempotencyKey);
    if (number === 2) throw new RetryAfter("busy", 10);
    return number;
  });
  const fails = () => Promise.reject(new Error("down"));
  const spent = await ctx.run("down", fails, { attempts: 2, first: 1 }).catch((error: Failure) => error.message);
  const { winner } = await ctx.race({ never: ctx.promise(), soon: ctx.sleepUntil(ctx.now() + 10) });
  await ctx.write(approvals, uuid, "the same in each replay");
  return { totals, slept, entries, keys: keys.map((key) => key.replace(ctx.id, "ID")), third, spent, winner };
});

export const approve = fn("approve", async (ctx, name: string) => {
  const approval = ctx.promise<string>();
  await ctx.write(approvals, name, approval.id);
  try {
    return await approval;
  } catch (error) {
    await ctx.shielded().sleep(10);
    await ctx.shielded().call(add.key(name), 7);
    throw error;
  }
});

export const approvalOf = fn("approvalOf", (ctx, name: string) => ctx.read(approvals, name));

export const foreign = fn("foreign", () => new Promise((resolve) => setTimeout(resolve, 100)));

/** Its helpers take many promise callbacks between operations, and all of them belong to one turn. */
export const deep = fn("deep", async (ctx) => {
  for (const key of ["a", "b"]) {
    for (let hop = 0; hop < 1000; hop++) await Promise.resolve();
    await ctx.read(counters, key);
  }
});

/** Its helper fails before it is awaited, which is an unhandled rejection. */
export const lateAwait = fn("lateAwait", async (ctx, isBug: boolean) => {
  const helper = async () => {
    await ctx.sync();
    throw isBug ? new RangeError("a planted bug") : new Failure("declined");
  };
  const second = helper();
  await ctx.sleep(100);
  await second;
});

/** Its helper does not catch a refusal. The function does so later, or never. */
export const refusedHelper = fn("refusedHelper", async (ctx, isCaught: boolean) => {
  const helper = (async () => void (await ctx.write(counters, "refused", 1)))();
  await ctx.sleep(100);
  if (isCaught) await helper.catch(() => undefined);
});

/** Its operations depend on the order of the answers. The last sleep suspends it, so that order has to be replayed. */
export const combine = fn("combine", async (ctx) => {
  const ended: number[] = [];
  const branch = async (index: number) => {
    await ctx.sleep(index * 3);
    await ctx.write(counters, `combine/${ctx.random()}`, ended.length);
    ended.push(await ctx.run("index", () => index, { arguments: index }));
    if (index % 2 === 0) throw new Failure(`branch ${index}`);
    return index;
  };
  const branches = [0, 1, 2, 3, 4, 5].map(branch);
  const first = await Promise.race(branches).catch((error: Failure) => error.message);
  const firstOdd = await Promise.any(branches);
  await ctx.write(approvals, "combine", `${first} ${firstOdd} ${ended.length}`);
  const settled = await Promise.allSettled(branches);
  await ctx.write(approvals, "combine", ended.join());
  await ctx.sleep(2500);
  return settled.map((each) => (each.status === "fulfilled" ? each.value : null));
});

export const functions = [add, echo, tour, approve, approvalOf, foreign, deep, lateAwait, refusedHelper, combine];
