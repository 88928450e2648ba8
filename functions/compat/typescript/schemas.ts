// Inputs and other values that zod checks.

import { randomUUID } from "node:crypto";

import { Failure, table } from "flexlog-functions";
import { z } from "zod";

import { IS_RESTARTED, log, pause, perform, program } from "./support.js";

const Signup = z.object({
  name: z.string().trim().toLowerCase(),
  age: z.coerce.number().int().positive(),
  plan: z.enum(["free", "team"]).default("free"),
  tags: z.string().transform((text) => text.split(",")),
  language: z.enum(["en", "de"]).catch("en"),
});

program(
  "coercions_and_transforms",
  {
    input: { name: " Ann ", age: "31", tags: "a,b", language: "xx", unknown: 1 },
    result: { name: "ann", age: 31, plan: "free", tags: ["a", "b"], language: "en" },
    effects: { "register/ann/free": 1 },
  },
  async (ctx, signup) => {
    await ctx.run("register", (attempt) => perform(attempt, `register/${signup.name}/${signup.plan}`));
    await pause(ctx);
    return signup;
  },
  { parse: Signup.parse },
);

program(
  "invalid_input_fails",
  { input: { amount: -5 }, failure: "the amount must be positive", effects: {} },
  async (ctx, { amount }) => ctx.run("charge", (attempt) => perform(attempt, `charge/${amount}`)),
  { parse: z.object({ amount: z.number().refine((amount) => amount > 0, "the amount must be positive") }).parse },
);

const Payment = z.discriminatedUnion("method", [
  z.object({ method: z.literal("card"), lastDigits: z.string() }),
  z.object({ method: z.literal("transfer"), iban: z.string().toUpperCase() }).readonly(),
]);

program(
  "discriminated_input",
  { input: { method: "transfer", iban: "no93" }, result: "ok debit/NO93", effects: { "debit/NO93": 1 } },
  async (ctx, payment) => {
    const path = payment.method === "card" ? `charge/${payment.lastDigits}` : `debit/${payment.iban}`;
    const receipt = await ctx.run("pay", (attempt) => perform(attempt, path));
    await pause(ctx);
    return receipt;
  },
  { parse: Payment.parse },
);

const Order = z.object({ amount: z.number(), currency: z.string().default("EUR") });
const CHARGE_AND_SHIP = { input: { amount: 5 }, result: "ok ship", effects: { "charge/5/EUR": 1, ship: 1 } };

program(
  "schema_gains_a_second_default",
  CHARGE_AND_SHIP,
  async (ctx, { amount, currency }) => {
    await ctx.run("charge", (attempt) => perform(attempt, `charge/${amount}/${currency}`));
    await pause(ctx);
    return ctx.run("ship", (attempt) => perform(attempt, "ship"));
  },
  { parse: (IS_RESTARTED ? Order.extend({ giftWrap: z.boolean().default(false) }) : Order).parse },
);

const Note = z.object({ text: z.string() });

program(
  "schema_gains_its_first_default",
  { input: { text: "hello" }, result: "ok post/hello", effects: { "post/hello": 1 } },
  async (ctx, { text }) => {
    const receipt = await ctx.run("post", (attempt) => perform(attempt, `post/${text}`));
    await pause(ctx);
    return receipt;
  },
  { parse: (IS_RESTARTED ? Note.extend({ pinned: z.boolean().default(false) }) : Note).parse },
);

program(
  "unread_default_changes",
  CHARGE_AND_SHIP,
  async (ctx, { amount, currency }) => {
    await ctx.run("charge", (attempt) => perform(attempt, `charge/${amount}/${currency}`));
    await pause(ctx);
    return ctx.run("ship", (attempt) => perform(attempt, "ship"));
  },
  { parse: Order.extend({ pageSize: z.number().default(IS_RESTARTED ? 50 : 20) }).parse },
);

program(
  "effect_gains_arguments",
  CHARGE_AND_SHIP,
  async (ctx, { amount, currency }) => {
    const options = IS_RESTARTED ? { arguments: amount } : {};
    await ctx.run("charge", (attempt) => perform(attempt, `charge/${amount}/${currency}`), options);
    await pause(ctx);
    return ctx.run("ship", (attempt) => perform(attempt, "ship"));
  },
  { parse: Order.parse },
);

const Traced = z.object({ item: z.string(), traceId: z.uuid().default(() => randomUUID()) });

program(
  "random_trace_id_is_logged",
  { input: { item: "book" }, result: "ok ship/book", effects: { "reserve/book": 1, "ship/book": 1 } },
  async (ctx, order) => {
    await ctx.run("reserve", (attempt) => perform(attempt, `reserve/${order.item}`));
    log("reserved", order);
    await pause(ctx);
    return ctx.run("ship", (attempt) => perform(attempt, `ship/${order.item}`));
  },
  { parse: Traced.parse },
);

program(
  "random_trace_id_is_sent",
  { input: { item: "book" }, result: "ok ship/book", effects: { "ship/book": 1 } },
  async (ctx, { item, traceId }) => {
    const receipt = await ctx.run("ship", (attempt) => perform(attempt, `ship/${item}`, { traceId }));
    await pause(ctx);
    return receipt;
  },
  { parse: Traced.readonly().parse },
);

const Import = z.array(z.object({ cents: z.number(), id: z.uuid().default(() => randomUUID()) }));

program(
  "many_random_ids_are_logged",
  {
    input: Array.from({ length: 30 }, () => ({ cents: 2 })),
    result: "ok book/60",
    effects: { check: 1, "book/60": 1 },
  },
  async (ctx, rows) => {
    await ctx.run("check", (attempt) => perform(attempt, "check"));
    await pause(ctx);
    log("importing", rows);
    const total = rows.reduce((sum, row) => sum + row.cents, 0);
    return ctx.run("book", (attempt) => perform(attempt, `book/${total}`));
  },
  { parse: Import.parse },
);

const times = table<string>("times");

program(
  "default_time_is_stored",
  { input: {}, result: true, effects: {} },
  async (ctx, { created }) => {
    await ctx.write(times, ctx.id, created.toISOString());
    await pause(ctx);
    return (await ctx.read(times, ctx.id)) === created.toISOString();
  },
  { parse: z.object({ created: z.coerce.date().default(() => new Date()) }).parse },
);

const Booking = z.object({
  from: z.coerce.date().refine((date) => date > new Date(), "it must be in the future"),
  to: z.iso.datetime().pipe(z.coerce.date()),
});

program(
  "dates_in_the_input",
  {
    input: { from: "2130-01-01T00:00:00Z", to: "2130-01-04T00:00:00Z" },
    result: { nights: 3, isDate: true },
    effects: { "book/2130": 1 },
  },
  async (ctx, { from, to }) => {
    await ctx.run("book", (attempt) => perform(attempt, `book/${from.getUTCFullYear()}`));
    await pause(ctx);
    return { nights: (to.getTime() - from.getTime()) / 86_400_000, isDate: from.constructor === Date };
  },
  { parse: Booking.parse },
);

const Customer = z.object({ id: z.string(), city: z.string(), phone: z.string().nullable() });
const customers = table<z.infer<typeof Customer>>("customers");

program(
  "partial_update",
  { input: { city: "Rome" }, result: { id: "c1", city: "Rome", phone: null }, effects: {} },
  async (ctx, change) => {
    await ctx.write(customers, ctx.id, { id: "c1", city: "Oslo", phone: null });
    const stored = await ctx.read(customers, ctx.id);
    await pause(ctx);
    await ctx.write(customers, ctx.id, Customer.parse({ ...stored, ...change }));
    return ctx.read(customers, ctx.id);
  },
  { parse: Customer.partial().parse },
);

const Cart = z.object({
  items: z.array(z.string()).transform((items) => new Set(items)),
  cents: z.coerce.bigint(),
  callback: z.url().transform((url) => new URL(url)),
});

program(
  "input_becomes_a_set_a_bigint_and_a_url",
  {
    input: { items: ["pen", "ink", "pen"], cents: "9007199254740993", callback: "https://shop.example/paid" },
    result: "/paid 9007199254740994",
    effects: { "pack/pen": 1, "pack/ink": 1 },
  },
  async (ctx, { items, cents, callback }) => {
    for (const item of items) await ctx.run("pack", (attempt) => perform(attempt, `pack/${item}`));
    await pause(ctx);
    return `${callback.pathname} ${cents + 1n}`;
  },
  { parse: Cart.parse },
);

program(
  "safe_parse_of_a_promise",
  { answer: { approved: "maybe" }, failure: "invalid review: approved", effects: { submit: 1 } },
  async (ctx) => {
    await ctx.run("submit", (attempt) => perform(attempt, "submit"));
    const review = await z.object({ approved: z.boolean() }).safeParseAsync(await pause(ctx));
    if (!review.success) throw new Failure(`invalid review: ${review.error.issues[0]?.path.join(".")}`);
    return review.data;
  },
);
