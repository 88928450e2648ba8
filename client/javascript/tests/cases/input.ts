// Bad input is refused by name, and appends nothing.

import { assert } from "chai";
import { Client, InvalidRequest, NoSuchColor, SeqNum } from "flexlog";

import { type Cases, fails, take, texts } from "./kit.js";

export const INPUT: Cases = {
  async "slips are caught before anything is sent"({ client, log }) {
    // What plain JavaScript allows.
    const [loose, looseClient] = [log, client] as any[];
    const slips: [() => unknown, RegExp][] = [
      [() => loose.append({ id: 1 }), /payload cannot be of type Object.*JSON.stringify/],
      [() => loose.append(), /type Undefined/],
      [() => log.append("\ud800"), /lone surrogate/],
      [() => loose.append("a", { tag: "t" }), /option 'tag' of an append is unknown: expected one of tags/],
      [() => loose.append("a", { tags: "ann" }), /'tags' must be a list/],
      [() => loose.append("a", { tags: [7] }), /tag cannot be of type Number/],
      [() => loose.append("a", { ifTail: 1.1 }), /type Number: pass a SeqNum/],
      [() => loose.append("a", { ifTail: null }), /type Null/],
      [() => loose.append("a", { ifLast: new Set(["ann"]) }), /'ifLast' cannot be of type Set/],
      [() => loose.append("a", { signal: new AbortController() }), /not an AbortSignal/],
      [() => log.append("a", { idempotencyKey: "" }), /'idempotencyKey' is ""/],
      [() => log.append("a", { idempotencyKey: "a\r\nb: c" }), /printable ASCII/],
      [() => log.append("a", { traceparent: "00-1" }), /pass a W3C trace context/],
      [() => loose.appendBatch("abc"), /batch must be a list/],
      [() => loose.appendBatch(Uint8Array.of(1)), /batch must be a list/],
      [() => loose.appendBatch(["a", { id: 1 }]), /has no 'data'/],
      [() => loose.appendBatch([{ data: "a", tag: "t" }]), /option 'tag' of a record/],
      [() => looseClient.appendAtomic({ [log.name]: "abc" }), /batch must be a list/],
      [() => log.read("1"), /'1' is not a log number/],
      [() => log.read("1.4294967296"), /each part is an integer/],
      [() => new SeqNum(1, 0.5), /each part is an integer/],
      [() => loose.records(new Date()), /options of records are of type Date/],
      [() => loose.follow(new SeqNum(1, 0)), /option 'epoch' of follow/],
      [() => log.records({ from: new Date("soon") }), /invalid Date/],
      [() => log.follow({ from: "1.0", last: 1 }), /only one of them/],
      [() => log.create({ maxBytes: NaN }), /'maxBytes' is NaN/],
      [() => log.setRetention({ maxAgeSeconds: 0.5 }), /'maxAgeSeconds' is 0.5/],
      [() => client.color(""), /cannot be named ''/],
      [() => new Client({ url: "ftp://ann:secret@host" }), /'ftp:\/\/host' is not the address of a node/],
      [() => new Client({ url: "/flexlog" }), /write it in full/],
      [() => new Client({ url: [] }), /empty list/],
      [() => new Client({ token: "two words" }), /token has spaces/],
      [() => new Client({ timeoutMs: NaN }), /'timeoutMs' is NaN/],
      [() => new Client("127.0.0.1:1" as any), /options of a Client are of type String/],
    ];
    for (const [slip, message] of slips) {
      const error = await fails((async () => slip())(), Error, message);
      assert.oneOf(error.name, ["TypeError", "RangeError"]);
    }
    assert.isEmpty(await log.appendBatch([]));
    await fails(log.info(), NoSuchColor);
  },

  async "the node's limits come back as its errors"({ log, retries }) {
    await log.append("only", { idempotencyKey: "used" });
    const manyTags = Array.from({ length: 300 }, (_, index) => `t${index}`);
    await fails(log.append("a", { tags: manyTags }), InvalidRequest, /tags/);
    await fails(log.append(new Uint8Array((1 << 20) + 1)), InvalidRequest, /1 MiB/);
    await fails(log.appendBatch(Array(4097).fill("a")), InvalidRequest, /4096/);
    await fails(log.append("other", { idempotencyKey: "used" }), InvalidRequest, /Idempotency-Key/);
    await fails(take(log.follow({ last: -1 })), InvalidRequest, /last/);
    assert.deepEqual(await texts(log.records()), ["only"]);
    assert.isEmpty(retries);
  },
};
