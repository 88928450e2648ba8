// Instances of classes: from class-transformer, and as the results of effects.

// oxlint-disable-next-line import/no-unassigned-import -- the decorators need it
import "reflect-metadata";

import { Exclude, Expose, Transform, Type, instanceToPlain, plainToInstance } from "class-transformer";

import { IS_RESTARTED, pause, perform, program } from "./support.js";

class Meeting {
  title = "";
  @Type(() => Date) starts!: Date;
}

program(
  "class_transformer_reads_dates",
  { input: { title: "review", starts: "2030-01-31T12:00:00Z" }, result: 2030, effects: { "invite/review": 1 } },
  async (ctx, meeting) => {
    await ctx.run("invite", (attempt) => perform(attempt, `invite/${meeting.title}`));
    await pause(ctx);
    return meeting.starts.getUTCFullYear();
  },
  { parse: (input: unknown) => plainToInstance(Meeting, input) },
);

class Reminder {
  // What the compiler's option `emitDecoratorMetadata` adds to a decorated property.
  @Reflect.metadata("design:type", Date) due!: Date;
}

program(
  "class_transformer_converts_implicitly",
  { input: { due: "2030-01-31T12:00:00Z" }, result: "ok remind/2030", effects: { "remind/2030": 1 } },
  async (ctx, { due }) => {
    const year = due.getUTCFullYear();
    const receipt = await ctx.run("remind", (attempt) => perform(attempt, `remind/${year}`));
    await pause(ctx);
    return receipt;
  },
  { parse: (input: unknown) => plainToInstance(Reminder, input, { enableImplicitConversion: true }) },
);

class Line {
  price = 0;
  count = 1;

  get total(): number {
    return this.price * this.count;
  }
}

class Invoice {
  @Expose({ name: "customer_name" }) customer = "";
  @Transform(({ value }) => String(value).toUpperCase()) currency = "EUR";
  @Type(() => Line) lines: Line[] = [];
  @Exclude({ toPlainOnly: true }) margin = 0;

  total(): number {
    return this.lines.reduce((sum, line) => sum + line.total, 0);
  }
}

program(
  "class_transformer_nests_and_hides",
  {
    input: { customer_name: "ann", currency: "nok", lines: [{ price: 2, count: 3 }, { price: 4 }], margin: 1 },
    result: {
      customer_name: "ann",
      currency: "NOK",
      lines: [
        { price: 2, count: 3 },
        { price: 4, count: 1 },
      ],
    },
    effects: { "bill/ann/10/NOK": 1 },
  },
  async (ctx, invoice) => {
    const path = `bill/${invoice.customer}/${invoice.total()}/${invoice.currency}`;
    await ctx.run("bill", (attempt) => perform(attempt, path));
    await pause(ctx);
    return instanceToPlain(invoice);
  },
  { parse: (input: unknown) => plainToInstance(Invoice, input) },
);

class Search {
  text = "";
  limit = 10;
}

class SortedSearch extends Search {
  order = "newest";
}

program(
  "class_gains_a_property",
  { input: { text: "pen" }, result: "ok search/pen/10", effects: { "search/pen/10": 1 } },
  async (ctx, { text, limit }) => {
    const receipt = await ctx.run("search", (attempt) => perform(attempt, `search/${text}/${limit}`));
    await pause(ctx);
    return receipt;
  },
  { parse: (input: unknown) => plainToInstance(IS_RESTARTED ? SortedSearch : Search, input) },
);

program("class_transformer_after_an_effect", { result: ["ok calendar", 12], effects: { calendar: 1 } }, async (ctx) => {
  const plain = await ctx.run("calendar", async (attempt) => {
    return { title: await perform(attempt, "calendar"), starts: "2030-01-31T12:00:00Z" };
  });
  const meeting = plainToInstance(Meeting, plain);
  await pause(ctx);
  return [meeting.title, meeting.starts.getUTCHours()];
});

program(
  "effect_returns_an_instance_with_a_date",
  { result: ["ok calendar", "2030-01-31T12:00:00.000Z"], effects: { calendar: 1 } },
  async (ctx) => {
    const meeting = await ctx.run("calendar", async (attempt) => {
      return plainToInstance(Meeting, { title: await perform(attempt, "calendar"), starts: "2030-01-31T12:00:00Z" });
    });
    await pause(ctx);
    return [meeting.title, new Date(meeting.starts).toISOString()];
  },
);

program("effect_returns_a_map_of_bigints", { result: "6", effects: { stock: 1 } }, async (ctx) => {
  const stock = await ctx.run("stock", async (attempt) => new Map([[await perform(attempt, "stock"), 5n]]));
  await pause(ctx);
  return String((stock.get("ok stock") ?? 0n) + 1n);
});
