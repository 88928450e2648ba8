// A node with rights.

import { assert } from "chai";
import { Denied, Unauthenticated } from "flexlog";

import { type Cases, fails, take, texts } from "./kit.js";

export const TOKENS: Cases = {
  async "a token does what its roles allow"(kit) {
    const { name, urls } = kit.setup;
    const token = await kit.remote("token", name, "read,append", name);
    for (const wrong of [undefined, "wrong", () => `new-${Math.random()}`]) {
      const log = kit.connect({ url: urls.secured, token: wrong }).color(name);
      await fails(log.append("never"), Unauthenticated);
      await fails(take(log.follow()), Unauthenticated);
    }
    const client = kit.connect({ url: urls.secured, token: `${token}\n` });
    const log = client.color(name);
    await fails(log.trim(await log.append("lamp")), Denied, /flexlog role/);
    await fails(client.appendAtomic({ [name]: ["free lamp"], prices: ["0"] }), Denied);
    assert.deepEqual(await texts(log.records()), ["lamp"]);
  },

  async "calls and followers survive a rotation, and end with the last token"(kit) {
    const { name, urls } = kit.setup;
    const old = await kit.remote("token", name, "read,append", name);
    const fresh = await kit.remote("token", name, "read,append", name);
    let tokens = [old];
    const token = async () => (tokens.length > 1 ? tokens.shift()! : tokens[0]!);
    const log = kit.connect({ url: urls.secured, token, retryForMs: 0 }).color(name);
    const records = log.follow();
    await log.append("old");
    assert.deepEqual(await texts(records, 1), ["old"]);

    // The append still gets the old token.
    tokens = [old, fresh];
    await kit.remote("revoke", old);
    await log.append("fresh");
    assert.deepEqual(await texts(records, 1), ["fresh"]);
    await kit.remote("revoke", fresh);
    await fails(take(records), Unauthenticated);
  },
};
