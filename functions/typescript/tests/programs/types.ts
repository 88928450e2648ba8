// Checked against the installed package, and never run.

import { Client, type ColorRecord, type Context, type Returned, fn, keyed, table } from "flexlog-functions";

const balance = table<number>("balance");
const add = keyed("account.add", async (ctx, amount: number) => ((await ctx.read(balance, ctx.key)) ?? 0) + amount);
const ping = fn("ping", () => "pong");
const lookUp = fn<{ id: string }, string | undefined>("lookUp");

export const consume = fn("consume", (_, batch: ColorRecord[]) => batch.map((record) => record.text ?? record.base64));

export async function accepted(ctx: Context, client: Client): Promise<void> {
  (await ctx.call(add.key("ann"), 1)) satisfies number;
  (await ctx.call(ping)) satisfies string;
  (await ctx.call(lookUp, { id: "1" })) satisfies string | null;
  (await ctx.run("e", async () => ({ id: 1 }))).id satisfies number;
  (await Promise.all([ctx.read(balance, "ann"), ctx.promise<boolean>()])) satisfies [number | null, boolean];
  (await client.result(await client.send(add.key("ann"), 1))) satisfies number;
  const row = await ctx.run("e", () => ({ at: new Date(), rest: [{ at: new Date() as Date | null, id: 1n }] }));
  row satisfies { at: string; rest: { at: string | null; id: bigint }[] };
  (await ctx.signal<boolean>("approval")) satisfies boolean;
  for await (const entry of ctx.entries(balance)) entry satisfies [string, number];
  const first = await ctx.race({ approval: ctx.promise<boolean>(), timeout: ctx.sleep({ days: 1 }) });
  if (first.winner === "approval") first.value satisfies boolean;
}

/** A stub that was written before messages existed. */
export const stubbed = (stub: Omit<Context, "receive" | "sendMessage" | "shielded">): Context => ({
  ...stub,
  shielded() {
    return this;
  },
});

export const chat = keyed("chat", async (ctx) => ctx.key + (await ctx.shielded().receive<string>("line")));

export async function generic<T>(ctx: Context, effect: () => Promise<T>): Promise<T | null> {
  ctx.run("e", effect) satisfies Promise<Returned<T>>;
  (await ctx.run("e", async () => ({ value: await effect() }))) satisfies { value: T };
  (await ctx.run("e", async ({ number }) => (number > 1 ? [await effect()] : []))) satisfies T[];
  (await ctx.run("e", async ({ number }) => new Date(number))) satisfies string;
  (await ctx.call(fn<null, T[]>("list"), null)) satisfies T[];
  return ctx.run("e", effect);
}

export async function refused(ctx: Context, client: Client): Promise<void> {
  // @ts-expect-error The key is missing.
  await ctx.call(add, 1);
  // @ts-expect-error The input has the wrong type.
  await ctx.call(add.key("ann"), "1");
  // @ts-expect-error The input is missing.
  await client.call(add.key("ann"));
  // @ts-expect-error The value has the wrong type.
  await ctx.write(balance, "ann", "1");
  // @ts-expect-error The key may have no value.
  (await ctx.read(balance, "ann")) satisfies number;
  // @ts-expect-error Only a keyed function has a key.
  ctx.key satisfies string;
  // @ts-expect-error The loser could not be dropped.
  await ctx.race([Promise.resolve()]);
  // @ts-expect-error A rate needs its period.
  fn("f", () => {}, { limits: [{ rate: 1 }] });
}
