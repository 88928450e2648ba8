// The npm package `flexlog`. `client.mts URL` prints `ok`; the checker prepares the color `parcels`.
import assert from "node:assert/strict";
import * as flexlog from "flexlog";
import { Client, ConditionFailed, FlexLogError, type LogRecord, NoSuchColor, NoSuchRecord, SeqNum, Trimmed } from "flexlog";

const client = new Client({ url: [process.argv[2]], token: () => "", timeoutMs: 60_000, retryForMs: 30_000, idempotent: false, fetch, logger: console });
const name = `javascript/${process.pid}`;
const log = client.color(name);

async function texts(records: AsyncIterable<LogRecord>, most = Infinity): Promise<string[]> {
  const all = [];
  for await (const record of records) if (all.push(record.text) === most) break;
  return all;
}

await assert.rejects(log.tail(), NoSuchColor);
await log.create({ width: 1, labels: { team: "shop" }, maxAgeSeconds: 3600 });
await log.replaceLabels({ team: "shop" }, { team: "billing" });
await assert.rejects(log.replaceLabels({}, {}), (error) => error instanceof ConditionFailed && error.labels?.team === "billing");
assert.equal((await log.labels()).team, "billing");
assert.equal((await log.setRetention({ maxAgeSeconds: null, maxBytes: 1e9 })).maxBytes, 1e9);

const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
const first = await log.append('{"a":1}', { tags: ["ann"], headers: [["to", "bob"], ["draft", null]], ifLast: { ann: undefined }, traceparent });
const record = await log.read(String(first));
assert.deepEqual([record.json(), record.data.length, record.tags, record.headers.length], [{ a: 1 }, 7, ["ann"], 2]);
assert.deepEqual([record.header("to"), record.header("draft"), record.traceparent?.slice(0, 35)], [new TextEncoder().encode("bob"), null, traceparent.slice(0, 35)]);
assert(record.time instanceof Date && SeqNum.parse(String(record.number)).equals(first) && first < first.next());

const batch = await log.appendBatch([new Uint8Array([98]), { data: "c", tags: ["ann"], headers: { x: "y" } }], { ifTail: await log.tail() });
await assert.rejects(log.append("no", { ifLast: { ann: first } }), (error) => error instanceof ConditionFailed && error.met!.equals(batch[1]));
assert((await log.append("d", { idempotencyKey: "once" })).equals(await log.append("d", { idempotencyKey: "once" })));
const atomic = await client.appendAtomic({ [name]: ["e"], [`${name}/other`]: [record] });
assert((await log.last())?.number.equals(atomic[name][0]));
assert.equal((await log.last({ tag: "ann" }))?.text, "c");
assert.deepEqual(await texts(log.records({ from: batch[0], to: batch[1] })), ["b", "c"]);
assert.deepEqual(await texts(log.follow({ last: 2, wait: true, signal: AbortSignal.timeout(60_000) }), 2), ["d", "e"]);

await log.trim(first, { tag: "ann" });
await log.trim(batch[0]);
await assert.rejects(log.read(first), (error) => error instanceof Trimmed && error.point.equals(batch[0]) && !error.retryable);
await assert.rejects(log.read(await log.tail()), NoSuchRecord);
assert.deepEqual(await texts(log.records({ from: first, tag: "ann", skipTrimmed: true })), ["c"]);
assert.deepEqual([(await log.stats()).count, (await log.info()).name, typeof (await client.status()).cluster], [3, name, "string"]);
const names = [];
for await (const color of client.colors({ stats: true })) names.push(color.name);
assert(names.includes(name));
await log.delete();

const users = client.color(`${name}/users`);
await users.create({ compaction: {} });
const before = await users.tombstoneHorizon();
await users.append("1", { headers: { key: "a" } });
await users.append("", { headers: { key: "a", tombstone: null } });
while ((await users.stats()).count > 1) await new Promise((resolve) => setTimeout(resolve, 300));
assert.equal((await users.tombstoneHorizon()).hasOvertaken(before, "0.0"), false);
await users.setCompaction(null);
assert.deepEqual(await texts(client.color("parcels").committed().records()), ["tea", "cake", "milk"]);
client.close();
await assert.rejects(log.tail(), { code: "closed" });
const { Denied, Full, InvalidRequest, OutcomeUnknown, OverLimit, Unauthenticated, Unavailable } = flexlog;
for (const kind of [Denied, Full, InvalidRequest, OutcomeUnknown, OverLimit, Unauthenticated, Unavailable]) assert(kind.prototype instanceof FlexLogError);
console.log("ok");
