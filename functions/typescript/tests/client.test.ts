// What the client sends, and how it reads errors. worker.test.ts uses it with a real worker.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";

import { Client, Failure, WorkerError } from "flexlog-functions";

import { add } from "./programs/functions.js";

test("the client sends its options, and tells failures from other errors", async (t) => {
  let reply: [status: number, body: string] = [202, '{"id":"7"}'];
  let seen: unknown[] = [];
  const server = createServer(({ url, headers }, response) => {
    const key = Buffer.from(String(headers["idempotency-key"]), "latin1").toString();
    seen = [url, headers.authorization, headers.traceparent, key];
    response.writeHead(reply[0], { connection: "close" }).end(reply[1]);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const client = new Client({ url: `127.0.0.1:${(server.address() as AddressInfo).port}/base/`, token: "secret" });

  assert.equal(await client.send(add.key("a/é?"), 1, { after: 1200, idempotencyKey: "€1", traceparent: "00-1" }), "7");
  assert.deepEqual(seen, ["/base/counter.add/a%2F%C3%A9%3F?wait=no&after=2s", "Bearer secret", "00-1", "€1"]);
  await assert.rejects(client.call(add.key(".."), 1), /cannot be '..' in a URL/);
  await assert.rejects(client.call(add.key("k"), 1, { idempotencyKey: "a " }), /no spaces at either end/);
  await assert.rejects(client.call(add.key("k"), NaN), /\$ is NaN/);
  await assert.rejects(client.result("7", { signal: AbortSignal.abort() }), { name: "AbortError" });

  assert.equal(await client.signal(add.key("k"), "a/b", 1), "7");
  assert.equal(seen[0], "/base/counter.add/k/signals/a%2Fb");
  await client.signal("7", "go");
  assert.equal(seen[0], "/base/calls/7/signals/go");
  await client.resolve("7-0", 1, { strict: true });
  assert.equal(seen[0], "/base/promises/7-0?strict=yes");

  reply = [422, '{"error":"declined"}'];
  await assert.rejects(client.result("7"), new Failure("declined"));
  reply = [409, '{"error":"a cycle","kind":"deadlock"}'];
  await assert.rejects(client.result("7"), new Failure("a cycle", { kind: "deadlock" }));
  reply = [503, '{"error":"delayed","id":"7"}'];
  await assert.rejects(client.result("7"), { name: "WorkerError", status: 503, callId: "7" });
  reply = [401, '{"error":"no token"}'];
  await assert.rejects(client.result("7"), new WorkerError("no token", 401));
  reply = [502, "<html>"];
  await assert.rejects(client.result("7"), { status: 502, message: /without JSON/ });
  reply = [200, "9007199254740993"];
  await assert.rejects(client.result("7"), /cannot hold the number/);
  server.removeAllListeners("request").on("request", (request) => request.socket.destroy());
  await assert.rejects(client.call(add.key("k"), 1), { status: undefined, message: /may have taken effect/ });
});
