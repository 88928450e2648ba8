// Killed nodes, lost answers and broken streams.

import { assert } from "chai";
import { type Log, type LogRecord, OutcomeUnknown, Trimmed, Unavailable } from "flexlog";

import { type Cases, type Fault, fails, take, texts } from "./kit.js";

const LOSE: Fault = { kind: "lose" };
const BAD_GATEWAY: Fault = { kind: "replace", status: 502 };
const KILLS = 3;

function describe({ number, text }: LogRecord): string {
  return `${number} ${text}`;
}

export const FAULTS: Cases = {
  async "kill -9 during appends and following loses and doubles nothing"(kit) {
    const acknowledged: string[] = [];
    const inDoubt = new Set<string>();
    let isWriting = true;
    const write = async (log: Log, writer: string, size: number) => {
      // oxlint-disable-next-line no-unmodified-loop-condition -- the case ends the writers
      for (let round = 0; isWriting; round++) {
        const batch = Array.from({ length: size }, (_, index) => `${writer}-${round}-${index}`);
        try {
          const numbers = size === 1 ? [await log.append(batch[0]!)] : await log.appendBatch(batch);
          acknowledged.push(...numbers.map((number, index) => `${number} ${batch[index]}`));
        } catch (error) {
          if (writer !== "keyless" || !(error instanceof OutcomeUnknown)) throw error;
          inDoubt.add(batch[0]!);
          await log.tail();
        }
      }
    };
    await kit.log.create();
    const keyed = kit.connect({ idempotent: true }).color(kit.log.name);
    const keyless = kit.connect({ idempotent: false }).color(kit.log.name);
    const writers = [write(keyed, "a", 1), write(keyed, "b", 1), write(keyed, "c", 3), write(keyless, "keyless", 1)];

    const follower = kit.log.follow();
    const followed: LogRecord[] = [];
    const followAndKill = async () => {
      for (let kills = 0; ; kills++) {
        const { epoch } = await kit.log.tail();
        while (followed.filter(({ number }) => number.epoch >= epoch).length < 30) {
          followed.push(...(await take(follower, 1)));
        }
        if (kills === KILLS) return;
        await kit.remote("kill");
        await kit.remote("start");
      }
    };
    await Promise.all([...writers, followAndKill().finally(() => (isWriting = false))]);

    const stored = await take(kit.log.records());
    followed.push(...(await take(follower, stored.length - followed.length)));
    assert.deepEqual(followed.map(describe), stored.map(describe));
    assert.equal(new Set(stored.map(({ text }) => text)).size, stored.length);
    assert.sameMembers(stored.filter(({ text }) => !inDoubt.has(text)).map(describe), acknowledged);
    assert.equal(new Set(stored.map(({ number }) => number.epoch)).size, KILLS + 1);
    assert.isAtLeast(kit.retries.filter((line) => line.includes("POST")).length, KILLS);
    assert.match(kit.warnings[0]!, /following .* was interrupted/);
  },

  async "a retry with a key appends once, and sends the same bytes"(kit) {
    for (const [index, fault] of [LOSE, { kind: "cut", text: '{"' } as const, BAD_GATEWAY].entries()) {
      await kit.remote("addFaults", fault, fault);
      const [tag, payload] = [`t${index}`, Uint8Array.of(97)];
      const first = kit.proxied().append(payload, { tags: [tag], ifLast: { [tag]: null }, idempotencyKey: tag });
      payload.fill(0);
      const numbers = [await first];
      await kit.remote("addFaults", fault);
      numbers.push(...(await kit.proxied({ idempotent: true }).appendBatch(["b", "b"], { tags: [tag] })));
      const stored = await take(kit.log.records({ tag }));
      assert.deepEqual(stored.map(describe), [`${numbers[0]} a`, `${numbers[1]} b`, `${numbers[2]} b`]);
    }
  },

  async "a retry of an atomic append appends once"(kit) {
    const other = `${kit.log.name}/other`;
    for (const idempotent of [false, true]) {
      const client = kit.connect({ url: kit.setup.urls.proxy, idempotent });
      await kit.remote("addFaults", { kind: "cut", text: '{"' });
      await client.appendAtomic({ [kit.log.name]: ["a"], [other]: ["b"] }, idempotent ? {} : { idempotencyKey: "k" });
    }
    assert.deepEqual(await texts(kit.log.records()), ["a", "a"]);
  },

  async "a write that is unsafe to repeat is not sent again"(kit) {
    const client = kit.connect({ url: kit.setup.urls.proxy, idempotent: false });
    const log = client.color(kit.log.name);
    await kit.remote("addFaults", { kind: "cut", text: '{"' }, BAD_GATEWAY, BAD_GATEWAY);
    await fails(log.append("a"), OutcomeUnknown, /With an idempotencyKey/);
    await fails(client.appendAtomic({ [log.name]: ["b"] }), OutcomeUnknown, /With an idempotencyKey/);
    assert.deepEqual(await texts(log.records()), ["a", "b"]);
    await kit.remote("addFaults", BAD_GATEWAY);
    await fails(log.delete(), OutcomeUnknown);
  },

  async "by default, an answer that is lost on a reused connection doubles nothing"(kit) {
    await kit.remote("keepConnections");
    const appendAndLoseAnswer = async (log: Log, text: string) => {
      await log.append("opens the connection");
      await kit.remote("addFaults", LOSE);
      const outcome = await log.append(text, { tags: [text] }).then(
        () => "acknowledged",
        (error: Error) => error.name,
      );
      return [outcome, (await take(kit.log.records({ tag: text }))).length];
    };
    const isBrowser = kit.setup.runtime === "Chromium";
    assert.deepEqual(await appendAndLoseAnswer(kit.proxied(), "a"), [isBrowser ? "acknowledged" : "OutcomeUnknown", 1]);
    // This is why browsers use keys by default.
    if (isBrowser)
      assert.deepEqual(await appendAndLoseAnswer(kit.proxied({ idempotent: false }), "b"), ["acknowledged", 2]);
  },

  async "a doubt outlasts a later refusal, and names its key"(kit) {
    await kit.remote("addFaults", BAD_GATEWAY, { kind: "refuse", status: 403 });
    const { idempotencyKey } = await fails(kit.proxied({ idempotent: true }).append("once"), OutcomeUnknown);
    await kit.log.append("once", { idempotencyKey });
    assert.deepEqual(await texts(kit.log.records()), ["once"]);
  },

  async "an unreachable node is named, or passed over"(kit) {
    const { name, urls, runtime } = kit.setup;
    const lone = kit.connect({ url: urls.unreachable, retryForMs: 100, idempotent: false }).color(name);
    await fails(lone.tail(), Unavailable, new RegExp(`${urls.unreachable} does not answer`));
    await fails(take(lone.follow()), Unavailable);
    // Only Node.js tells a refused connection from a broken one.
    await fails(lone.append("never"), runtime === "Node.js" ? Unavailable : OutcomeUnknown);
    const log = kit.connect({ url: [urls.unreachable, urls.node], idempotent: runtime !== "Node.js" }).color(name);
    await log.append("once");
    assert.deepEqual(await texts(log.records()), ["once"]);
  },

  async "a follower resumes within a broken record"(kit) {
    await kit.log.appendBatch(["a", "bbb", "c", "ddd"]);
    const records = kit.proxied().follow({ last: 4 });
    assert.deepEqual(await texts(records, 4), ["a", "bbb", "c", "ddd"]);
    await kit.remote("addFaults", { kind: "cut", text: "fff" }, BAD_GATEWAY, { kind: "cut", text: "hhh" });
    // `last` would begin elsewhere now.
    const later = ["e", "fff", "g", "hhh", "i", "j"];
    await kit.log.appendBatch(later);
    assert.deepEqual(await texts(records, later.length), later);
  },

  async "a follower learns of a trim during an outage, even before its first record"(kit) {
    const missed = await kit.log.append("missed");
    const [id, headers] = [`id: ${missed.epoch - 1}.4294967295\n\n`, { "content-type": "text/event-stream" }];
    await kit.remote("addFaults", { kind: "refuse", status: 200, headers, text: id });
    await kit.log.trim(missed);
    await kit.log.append("later");
    assert.deepEqual((await fails(take(kit.proxied().follow({ last: 1 }), 1), Trimmed)).point, missed);
  },

  async "a redirect is never taken for an answer"(kit) {
    await kit.remote("addFaults", { kind: "refuse", status: 302, headers: { location: "/login" } });
    await fails(kit.proxied().append("never"), Error, /redirects to (\/login|an address that the browser hides)/);
  },
};
