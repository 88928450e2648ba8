// Every method, against a node that works.

import { assert } from "chai";
import { ConditionFailed, type Data, FlexLogError, InvalidRequest, NoSuchColor, NoSuchRecord } from "flexlog";
import { SeqNum, Trimmed } from "flexlog";

import { type Cases, fails, take, texts } from "./kit.js";

const TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const MAX_NUMBER = "4294967295.4294967295";

export const LOG: Cases = {
  async "any bytes come back by every way"({ log }) {
    const encoder = new TextEncoder();
    const everyByte = Uint8Array.from({ length: 256 }, (_, index) => index);
    const largest = Uint8Array.from({ length: 1 << 20 }, (_, index) => index % 251);
    const strings = ["", "\ufeffé😀\u2028", " a\r\n\ndata: b\n\n ", "\0"];
    const views = [new DataView(everyByte.buffer, 250, 2), everyByte.buffer, everyByte.subarray(128), largest];
    const expected = [...strings.map((text) => encoder.encode(text)), Uint8Array.of(250, 251), everyByte];
    expected.push(everyByte.slice(128), largest);
    const payloads: Data[] = [...strings, ...views];

    const numbers = await log.appendBatch(payloads);
    for (const payload of payloads) numbers.push(await log.append(payload));
    const read = await Promise.all(numbers.map((number) => log.read(number)));
    for (const records of [read, await take(log.records()), await take(log.follow(), numbers.length)]) {
      assert.deepEqual(
        records.map((record) => record.number),
        numbers,
      );
      for (const [index, { data }] of records.entries()) {
        const bytes = expected[index % expected.length]!;
        assert(data.length === bytes.length && data.every((byte, at) => byte === bytes[at]), `payload ${index}`);
      }
    }
    assert.deepEqual(
      read.slice(0, 4).map((record) => record.text),
      strings,
    );
    assert.throws(() => read[5]!.text, TypeError, /is not UTF-8/);
    assert.closeTo(read[0]!.time!.getTime(), Date.now(), 600_000);
  },

  async "an abort marker is hidden from every way of reading"({ log }) {
    const uncommitted = log.uncommitted();
    const marker = { headers: { "kafka.txn": "0 abort" } };
    await log.append("a");
    const hidden = await log.append("", marker);
    await log.append("b");
    await log.append("", marker);
    assert.deepEqual(await texts(log.committed().records()), ["a", "b"]);
    assert.deepEqual(await uncommitted.tail(), await log.tail());
    for (const reader of [log, uncommitted]) {
      assert.deepEqual(await texts(reader.records()), ["a", "b"]);
      assert.deepEqual(await texts(reader.follow(), 2), ["a", "b"]);
      assert.equal((await reader.last())?.text, "b");
      await fails(reader.read(hidden), NoSuchRecord);
    }
  },

  async "headers and 64 tags come back by every way"({ client, log }) {
    const headers = [
      ["k", Uint8Array.of(49)],
      ["", Uint8Array.of()],
      ["a=b", null],
      ["k", Uint8Array.of(0, 255)],
    ] as const;
    // A browser's idempotency key is the last of the 64.
    const tags = Array.from({ length: 63 }, (_, index) => String(index));
    const first = await log.read(await log.append("a", { tags, headers, idempotencyKey: "key" }));
    assert.deepEqual([first.tags, first.header("k"), first.header("a=b")], [tags, headers[3][1], null]);
    await log.appendBatch([first, { data: "b", headers: { own: "1" } }], { headers: new Map([["all", null]]) });
    await client.appendAtomic({ [log.name]: [first, "c"] });
    const all = ["all", null];
    const expected: unknown[] = [headers, [...headers, all], [["own", Uint8Array.of(49)], all], headers, []];
    for (const records of [await take(log.records()), await take(log.follow(), 5)]) {
      const found: unknown[] = records.map((record) => record.headers);
      assert.deepEqual(found, expected);
    }
    await fails(log.append("a", { tags: [...tags, "63", "64"] }), InvalidRequest, /tags/);
    await fails(log.append("a", { headers: { k: undefined as never } }), TypeError, /header 'k'/);
  },

  async "a compacted color has a policy and a horizon"({ log }) {
    const { compaction } = await log.create({ compaction: { keyHeader: "id", deleteRetentionMs: 0 } });
    assert.include(compaction, { keyHeader: "id", deleteRetentionMs: 0, dirtyPercent: 50 });
    await fails(log.setCompaction({ minLagMs: NaN }), RangeError, /minLagMs/);
    await fails(log.setCompaction({ dirtyPercent: 101 }), InvalidRequest, /0 to 100/);
    assert.isUndefined((await log.setCompaction(null)).compaction);
    const before = await log.tombstoneHorizon();
    await log.replaceLabels({}, { "flexlog.tombstone-horizon": "1.10@7" });
    const after = await log.tombstoneHorizon();
    assert(after.hasOvertaken(before, "1.9"));
    assert(!after.hasOvertaken(before, "1.10") && !after.hasOvertaken(after, "0.0"));
  },

  async "a reader that compaction overtakes gets all keys, or fails"({ log }) {
    await log.create({ compaction: { maxLagMs: 0 } });
    const keys = Array.from({ length: 1100 }, (_, key) => String(key));
    const to = (await log.appendBatch(keys.map((key) => ({ data: key, headers: { key } })))).at(-1);
    const whole = log.records();
    const bounded = log.records({ to });
    await Promise.all([whole.next(), bounded.next()]);
    await log.append("1050", { headers: { key: "1050" } });
    while ((await log.stats()).count > keys.length) await new Promise((resolve) => setTimeout(resolve, 50));
    assert.deepEqual(await texts(whole), [...keys.slice(1, 1050), ...keys.slice(1051), "1050"]);
    await fails(take(bounded), FlexLogError, /compacted while it was read/);
    assert.lengthOf(await take(log.records({ to })), keys.length - 1);
  },

  async "labels are replaced only if they are as expected"({ log }) {
    assert.deepEqual((await log.create({ labels: { team: "a" } })).labels, { team: "a" });
    const { labels } = await fails(log.replaceLabels({}, { team: "b" }), ConditionFailed);
    await log.replaceLabels(labels, { team: "c" });
    assert.deepEqual(await log.labels(), { team: "c" });
    await fails(log.replaceLabels({ team: "c" }, { team: undefined as never }), TypeError, /label 'team'/);
    await log.replaceLabels({ team: "c" }, {});
    assert.deepEqual(await log.labels(), {});
  },

  async "64-bit numbers stay exact"(kit) {
    const { log } = kit;
    const [nine, ten, below, max] = ["1.9", "1.10", "4294967295.4294967294", MAX_NUMBER].map(SeqNum.parse);
    assert(nine! < ten! && ten! < new SeqNum(2, 0) && below! < max! && below!.next().equals(max!));
    assert.isBelow(below!.compare(MAX_NUMBER), 0);
    assert.equal(JSON.stringify([ten, new SeqNum(1, 2 ** 32 - 1).next()]), '["1.10","2.0"]');
    assert.throws(() => max!.next(), RangeError);

    const color = await log.create({ maxBytes: 2n ** 64n - 1n });
    assert.strictEqual(color.maxBytes, 2n ** 64n - 1n);
    assert.strictEqual((await log.setRetention({ maxBytes: 2n ** 53n + 1n })).maxBytes, 9007199254740993n);
    const number = await log.append('{"id": 18446744073709551615, "text": "18446744073709551615", "price": 1.5}');
    assert.deepEqual((await log.read(number)).json(), { id: 2n ** 64n - 1n, text: "18446744073709551615", price: 1.5 });
    await fails(log.read(below!), NoSuchRecord, /4294967295\.4294967294/);

    // No test can take a real node that far.
    await kit.remote("addFaults", { kind: "refuse", status: 200, text: `{"first":"${below}","count":2}` });
    assert.deepEqual(await kit.proxied().appendBatch(["a", "b"]), [below!, max!]);
  },

  async "any name is a color of its own"({ client, setup }) {
    const names = [".", "..", "a/b", "a/../b", "a/records", "é%2F?#&+", "__proto__"];
    for (const name of names) {
      const log = client.color(name);
      const number = await log.append(setup.name);
      assert.deepEqual([(await log.info()).name, (await log.read(number)).text], [name, setup.name]);
    }
  },

  async "tags and conditions"({ log }) {
    for (const tag of ["ann", "a=b &+%é", Uint8Array.of(0, 255, 61)]) {
      const append = (text: string, last?: SeqNum) => log.append(text, { tags: [tag], ifLast: new Map([[tag, last]]) });
      const first = await append("first");
      assert.deepEqual((await fails(append("late"), ConditionFailed)).met, first);
      await append("second", first);
      await log.appendBatch([{ data: "third", tags: [tag] }, "untagged"]);
      assert.deepEqual(await texts(log.records({ tag })), ["first", "second", "third"]);
      assert.deepEqual(await texts(log.follow({ tag, last: 2 }), 2), ["second", "third"]);
      assert.deepEqual((await log.last({ tag }))?.tags, [tag]);
    }
    assert.isUndefined(await log.last({ tag: "nobody" }));
    assert.isUndefined((await fails(log.append("x", { ifLast: { nobody: "1.0" } }), ConditionFailed)).met);
    const tail = await log.tail();
    assert.deepEqual(await log.append("next", { ifTail: tail }), tail);
    await fails(log.appendBatch(["late"], { ifTail: tail }), ConditionFailed);
    await log.appendBatch(["a", { data: "b", tags: ["own"] }], { tags: ["all"] });
    assert.sameMembers([...(await log.last())!.tags], ["own", "all"]);
  },

  async "records go over pages, and end where the log did"({ log }) {
    const all = Array.from({ length: 2100 }, (_, index) => String(index));
    const numbers = await log.appendBatch(all);
    const records = log.records();
    const first = await texts(records, 1);
    await log.append("later");
    assert.deepEqual([...first, ...(await texts(records))], all);
    assert.deepEqual(await texts(log.records({ from: numbers[9], to: String(numbers[1500]) })), all.slice(9, 1501));
    assert.deepEqual(await texts(log.records({ from: new Date(0) })), [...all, "later"]);
    assert.deepEqual(await texts(log.follow({ from: new Date(0) }), 2), ["0", "1"]);
  },

  async "a trim is not passed over in silence"({ log }) {
    const [a, b] = await log.appendBatch(["a", "b", "c"]);
    await log.trim(b!);
    const reads = [log.read(a!), take(log.records({ from: a })), take(log.follow({ from: b }), 1)];
    for (const { point } of await Promise.all(reads.map((read) => fails(read, Trimmed)))) assert.deepEqual(point, b);
    for (const options of [{}, { from: b!.next() }, { from: a, skipTrimmed: true }]) {
      assert.deepEqual([await texts(log.records(options)), await texts(log.follow(options), 1)], [["c"], ["c"]]);
    }
  },

  async "the trim of a tag is not passed over in silence"({ log }) {
    const [from, point] = await log.appendBatch(["a", "b", "c"], { tags: ["t"] });
    await log.trim(point!, { tag: "t" });
    await fails(take(log.records({ tag: "t", from })), Trimmed);
    await fails(take(log.follow({ tag: "t", from }), 1), Trimmed);
    for (const options of [{ tag: "t" }, { tag: "t", from, skipTrimmed: true }, { tag: "t", from: new Date(0) }]) {
      assert.deepEqual([await texts(log.records(options)), await texts(log.follow(options), 1)], [["c"], ["c"]]);
    }
  },

  async "a record that is appended again keeps its time"({ log }) {
    const original = await log.read(await log.append("a"));
    await log.appendBatch([original]);
    assert.deepEqual((await log.last())?.time, original.time);
  },

  async "a pager tells a recreated color from a trim"({ log }) {
    const numbers = await log.appendBatch(Array(1002).fill("old"), { tags: ["t"] });
    const [trimmed, deleted] = [0, 1].map(() => log.records({ tag: "t", skipTrimmed: true }));
    assert.deepEqual(await take(trimmed!, 1), await take(deleted!, 1));
    await log.trim(numbers[1000]!, { tag: "t" });
    assert.deepEqual((await take(trimmed!)).at(-1)?.number, numbers.at(-1));
    await log.delete();
    await log.append("new", { tags: ["t"] });
    await fails(take(deleted!), NoSuchColor, /created again/);
  },

  async "colors are created, measured, changed, listed and deleted"({ client, log }) {
    await fails(log.info(), NoSuchColor);
    const expected = { name: log.name, owner: "root", shards: [1], maxAgeSeconds: 3600, maxBytes: undefined };
    assert.deepEqual(await log.create({ maxAgeSeconds: 3600, width: 1 }), { ...expected, stats: undefined });
    await fails(log.create({ maxAgeSeconds: 5 }), InvalidRequest, /already exists/);
    assert.include(await log.setRetention({ maxBytes: 5e9 }), { maxAgeSeconds: 3600, maxBytes: 5e9 });
    assert.include(await log.setRetention({ maxAgeSeconds: null }), { maxAgeSeconds: undefined, maxBytes: 5e9 });
    const [first, last] = await log.appendBatch(["ab", "c"]);
    const stats = await log.stats();
    assert.deepInclude(stats, { count: 2, bytes: 3, first, last, tail: last!.next() });
    assert.instanceOf(stats.lastTime, Date);
    assert.deepEqual((await take(client.colors({ stats: true }))).find(({ name }) => name === log.name)?.stats, stats);
    assert.isTrue((await client.status()).healthy);
    await log.delete();
    await fails(log.delete(), NoSuchColor);
  },

  async "an append to several colors is in all or none, with its trace context"({ client, log }) {
    const other = client.color(`${log.name}-other`);
    const batches = { [log.name]: ["a", "b"], [other.name]: [{ data: "c", tags: ["t"] }] };
    const numbers = await client.appendAtomic(batches, { traceparent: TRACEPARENT });
    await fails(client.appendAtomic({ ...batches, [other.name]: [new Uint8Array(2 << 20)] }), InvalidRequest);
    assert.deepEqual(
      (await take(log.records())).map((record) => record.number),
      numbers[log.name],
    );

    await log.appendBatch([await other.read(numbers[other.name]![0]!)]);
    assert.deepInclude(await log.last(), { tags: ["t"], traceparent: TRACEPARENT });
    assert.equal((await log.read(await log.append("d", { traceparent: TRACEPARENT }))).traceparent, TRACEPARENT);
  },

  async "a follower waits for its color on request, and ends with it"(kit) {
    await fails(take(kit.log.follow()), NoSuchColor);
    const records = kit.proxied().follow({ last: 0, wait: true });
    const received = texts(records, 2);
    await kit.remote("awaitRelayed", "id: ");
    await kit.log.appendBatch(["a", "b"]);
    assert.deepEqual(await received, ["a", "b"]);
    await kit.log.delete();
    await fails(take(records), NoSuchColor);
  },

  async "a follower ends by break, by its signal, and with its client"({ client, log, warnings }) {
    await log.append("a");
    // A browser has six connections to a host, so this would hang if a stream stayed open.
    for (let round = 0; round < 10; round++) for await (const _ of log.follow()) break;

    const controller = new AbortController();
    const [aborted, closed] = [log.follow({ signal: controller.signal }), log.follow()];
    assert.deepEqual([await texts(aborted, 1), await texts(closed, 1)], [["a"], ["a"]]);
    const endings = Promise.all([fails(take(aborted), RangeError, /enough/), take(closed)]);
    controller.abort(new RangeError("enough"));
    await log.tail();
    client.close();
    assert.isEmpty((await endings)[1]);
    assert.isEmpty(warnings);
    await fails(log.tail(), FlexLogError, /is closed/);
  },
};
