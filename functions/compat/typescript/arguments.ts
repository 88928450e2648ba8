// Effects in a fixed order, some of whose values or code differ in a replay.

import { randomUUID } from "node:crypto";

import type { Attempt } from "flexlog-functions";

import { IS_RESTARTED, pause, perform, program, rotation } from "./support.js";

const THREE_MAILS = {
  input: ["ann", "bob", "eve"],
  result: ["ok mail/ann", "ok mail/bob", "ok mail/eve"],
  effects: { "mail/ann": 1, "mail/bob": 1, "mail/eve": 1 },
};

const nextApiKey = rotation("key-one", "key-two", "key-three");

program("rotating_api_keys", THREE_MAILS, async (ctx, guests: string[]) => {
  const receipts = [];
  for (const guest of guests) {
    const apiKey = nextApiKey();
    receipts.push(await ctx.run("mail", (attempt) => perform(attempt, `mail/${guest}`, { apiKey })));
  }
  await pause(ctx);
  return receipts;
});

const nextProvider = rotation(
  (guest: string) => (attempt: Attempt) => perform(attempt, `mail/${guest}`, "east"),
  (guest: string) => (attempt: Attempt) => perform(attempt, `mail/${guest}`, "west"),
  (guest: string) => (attempt: Attempt) => perform(attempt, `mail/${guest}`, "north"),
);

program("rotating_providers", THREE_MAILS, async (ctx, guests: string[]) => {
  const receipts = await Promise.all(guests.map((guest) => ctx.run("mail", nextProvider()(guest))));
  await pause(ctx);
  return receipts;
});

program("named_arguments_with_a_fresh_token", THREE_MAILS, async (ctx, guests: string[]) => {
  const token = { id: randomUUID(), issued: Date.now() };
  const mails = guests.map((guest) => {
    return ctx.run("mail", (attempt) => perform(attempt, `mail/${guest}`, token), { arguments: guest });
  });
  const receipts = await Promise.all(mails);
  await pause(ctx);
  return receipts;
});

program("effect_is_corrected_in_place", THREE_MAILS, async (ctx, guests: string[]) => {
  const receipts = [];
  for (const guest of guests) {
    const effect = IS_RESTARTED
      ? (attempt: Attempt) => perform(attempt, `mail/${guest}`, { greeting: `Dear ${guest}` })
      : (attempt: Attempt) => perform(attempt, `mail/${guest}`, { greeting: "Dear guest" });
    receipts.push(await ctx.run("mail", effect));
  }
  await pause(ctx);
  return receipts;
});
