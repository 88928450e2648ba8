// Compensation, cancellation, keys, signals and the context's own values.

import { Failure, fn, keyed, table } from "flexlog-functions";

import { callee, pause, perform, program } from "./support.js";

program(
  "saga_with_compensations",
  {
    failure: "no car",
    effects: { "book/flight": 1, "book/hotel": 1, "book/car": 1, "undo/hotel": 1, "undo/flight": 1 },
  },
  async (ctx) => {
    const compensations: (() => PromiseLike<string>)[] = [];
    try {
      for (const part of ["flight", "hotel"]) {
        await ctx.run("book", (attempt) => perform(attempt, `book/${part}`));
        compensations.unshift(() => ctx.shielded().run("undo", (attempt) => perform(attempt, `undo/${part}`)));
      }
      await pause(ctx);
      await ctx.run("book", (attempt) => perform(attempt, "book/car?fail=1"), { attempts: 1 });
    } catch {
      for (const compensate of compensations) await compensate();
      throw new Failure("no car is left");
    }
  },
);

program(
  "cancellation_refunds",
  { cancel: true, result: "ok refund", effects: { charge: 1, refund: 1 } },
  async (ctx) => {
    await ctx.run("charge", (attempt) => perform(attempt, "charge"));
    try {
      await pause(ctx);
    } catch (error) {
      if (!(error instanceof Failure && error.kind === "cancelled")) throw error;
      return ctx.shielded().run("refund", (attempt) => perform(attempt, "refund"));
    }
    return ctx.run("ship", (attempt) => perform(attempt, "ship"));
  },
);

const balances = table<number>("balances");
const add = callee(
  keyed("account.add", async (ctx, amount: number) => {
    await ctx.write(balances, ctx.key, ((await ctx.read(balances, ctx.key)) ?? 0) + amount);
  }),
);

program("transfer_between_keys", { input: 5, result: [-5, 5], effects: {} }, async (ctx, amount: number) => {
  await ctx.call(add.key(`${ctx.id}/ann`), -amount);
  await pause(ctx);
  await ctx.call(add.key(`${ctx.id}/bob`), amount);
  const amounts = [];
  for await (const [, balance] of ctx.entries(balances, { prefix: `${ctx.id}/` })) amounts.push(balance);
  return amounts;
});

program("values_of_the_context_stay", { result: true, effects: {} }, async (ctx) => {
  const values = `${ctx.uuid()} ${ctx.random()} ${new Date(ctx.now()).toISOString()}`;
  const recorded = await ctx.run("record", () => values);
  await pause(ctx);
  return recorded === values;
});

const approve = callee(fn("approve", (ctx, call: string) => ctx.sendSignal(call, "approval", "bob")));

program("signal_is_awaited_twice", { result: ["bob", "bob"], effects: {} }, async (ctx) => {
  await ctx.send(approve, ctx.id);
  const first = await ctx.signal<string>("approval");
  await pause(ctx);
  return [first, await ctx.signal<string>("approval")];
});
