// What only Node.js has: token files, certificates, and a connection for each request.

import assert from "node:assert/strict";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type TestContext, test } from "node:test";

import { Client } from "flexlog";

import { take, texts } from "./cases/kit.js";
import { Node, flexlog, skipWithoutNode as skip } from "./support/nodes.js";
import { folder, run } from "./support/processes.js";

function setVariable(t: TestContext, name: string, value: string): void {
  process.env[name] = value;
  t.after(() => delete process.env[name]);
}

async function up(t: TestContext, ...args: string[]): Promise<Node> {
  const node = await Node.up(...args);
  t.after(() => node.kill());
  return node;
}

test("a blank token variable or file is refused", (t) => {
  setVariable(t, "FLEXLOG_TOKEN", " ");
  assert.throws(() => new Client(), /FLEXLOG_TOKEN is blank/);
  setVariable(t, "FLEXLOG_TOKEN_FILE", "");
  assert.throws(() => new Client(), /FLEXLOG_TOKEN_FILE is blank/);
  const file = join(folder(), "token");
  writeFileSync(file, "\n");
  process.env.FLEXLOG_TOKEN_FILE = file;
  assert.throws(() => new Client(), /token is empty/);
});

test("the token comes from the environment, or from a file that editors write and rotate", { skip }, async (t) => {
  const node = await up(t);
  await node.enableRights();
  const [old, fresh] = [await node.token("shop", "append", "a"), await node.token("shop", "append", "a")];
  setVariable(t, "FLEXLOG_URL", node.url);
  setVariable(t, "FLEXLOG_TOKEN", old);
  assert.equal(String(await new Client().color("a").append("variable")), "1.0");

  const file = join(folder(), "token");
  setVariable(t, "FLEXLOG_TOKEN", "wrong");
  setVariable(t, "FLEXLOG_TOKEN_FILE", old);
  assert.throws(
    () => new Client(),
    (error: Error) => !error.message.includes(old) && error.cause === undefined,
  );
  process.env.FLEXLOG_TOKEN_FILE = file;
  assert.throws(() => new Client(), /cannot use the token file .*ENOENT/);
  writeFileSync(file, "one\r\ntwo");
  assert.throws(() => new Client(), /2 lines with a value/);
  const text = `# café\r\n\r\n ${old} \r\n`;
  const utf16 = (content: string) => [Buffer.from(content, "utf16le"), Buffer.from(content, "utf16le").swap16()];
  for (const bytes of utf16(text)) {
    writeFileSync(file, bytes);
    assert.throws(() => new Client(), /neither UTF-8 nor UTF-16 with a byte order mark.*a UTF-8 file/);
  }
  for (const bytes of [text, `\ufeff${text}`, Buffer.from(text, "latin1"), ...utf16(`\ufeff${text}`)]) {
    writeFileSync(file, bytes);
    await new Client().color("a").append("file");
  }

  const warnings: string[] = [];
  const log = new Client({ logger: { warn: (warning) => warnings.push(warning) } }).color("a");
  rmSync(file);
  await log.append("missing");
  await log.append("still missing");
  writeFileSync(file, "");
  await log.append("empty");
  writeFileSync(file, fresh);
  await node.command("token", "revoke", old);
  assert.equal(String(await log.append("rotated")), "1.9");
  assert.equal(warnings.length, 1);
  assert.match(warnings[0]!, /the previous token stays in use/);
});

test("a Temporal.Duration is accepted for each time, unless its length is not fixed", { skip }, async (t) => {
  const { url } = await up(t);
  const duration = Temporal.Duration.from;
  const log = new Client({ url, timeoutMs: duration("PT1M"), retryForMs: duration("PT0S") }).color("a");
  const created = await log.create({ compaction: { deleteRetentionMs: duration("P2DT1H") } });
  assert.equal(created.compaction?.deleteRetentionMs, 49 * 3_600_000);
  const { compaction } = await log.setCompaction({ minLagMs: duration("PT1.5S"), maxLagMs: duration("PT1H") });
  assert.deepEqual([compaction?.minLagMs, compaction?.maxLagMs], [1500, 3_600_000]);
  assert.equal((await log.setRetention({ maxAgeSeconds: duration("P7D") })).maxAgeSeconds, 604_800);

  const stalled = new Client({
    url,
    token: () => new Promise(() => {}),
    timeoutMs: duration("PT0.05S"),
    retryForMs: 0,
  });
  await assert.rejects(stalled.status(), { name: "Unavailable" });

  const slips: [() => unknown, RegExp][] = [
    [() => new Client({ timeoutMs: duration("P1M") }), /'timeoutMs' is P1M, .* no fixed length: give it in days/],
    [() => new Client({ retryForMs: duration("-PT1S") }), /'retryForMs' is -PT1S: .* at least 0 ms/],
    [() => log.setRetention({ maxAgeSeconds: duration("P1Y") }), /'maxAgeSeconds' is P1Y, .* no fixed length/],
    [() => log.setRetention({ maxAgeSeconds: duration("PT1.5S") }), /is PT1.5S: round it to whole seconds/],
    [() => log.setCompaction({ minLagMs: duration("P1W") }), /'minLagMs' is P1W, .* no fixed length/],
    [() => log.setCompaction({ dirtyPercent: duration("PT0.05S") as never }), /'dirtyPercent' is PT0.05S/],
  ];
  for (const [slip, message] of slips) await assert.rejects(async () => slip(), { name: "RangeError", message });
});

test("HTTPS is trusted by its CA alone", { skip }, async (t) => {
  const certificates = folder();
  await flexlog("cert", "init", "--dir", certificates);
  await flexlog("cert", "issue", "web", "--dir", certificates);
  const url = (await up(t, "--http-cert", join(certificates, "web.pem"))).url.replace("http:", "https:");
  const untrusted = { code: "tls", name: "FlexLogError", message: /NODE_EXTRA_CA_CERTS/ };
  await assert.rejects(new Client({ url }).color("a").append("never"), untrusted);

  setVariable(t, "NODE_EXTRA_CA_CERTS", join(certificates, "ca.pem"));
  const program = `import { Client } from "flexlog";
    console.log(await new Client({ url: "${url}" }).color("a").append("tea"));`;
  assert.equal(await run(process.execPath, ["--input-type=module", "--eval", program]), "1.0");
});

test("the node's other port is told apart", { skip }, async (t) => {
  const client = new Client({ url: (await up(t)).address, retryForMs: 0 });
  await assert.rejects(client.status(), /does not speak HTTP.*prints after `http`/);
});

test("more calls at once than a node has connections all succeed", { skip }, async (t) => {
  const log = new Client({ url: (await up(t)).url }).color("a");
  const all = Array.from({ length: 1500 }, (_, index) => String(index));
  await Promise.all(all.map((text) => log.append(text)));
  assert.deepEqual((await texts(log.records())).toSorted(), all.toSorted());
});

test("readers notice another cluster that has passed their position", { skip }, async (t) => {
  const node = await up(t);
  const log = new Client({ url: node.url, idempotent: true, logger: { warn() {} } }).color("a");
  await log.appendBatch(Array(1001).fill("old"));
  const readers = [log.records(), log.follow({ last: 1 })];
  for (const reader of readers) assert.deepEqual(await texts(reader, 1), ["old"]);
  await node.kill();
  node.data = folder();
  await node.start();
  await log.appendBatch(Array(1002).fill("new"));
  for (const reader of readers) {
    await assert.rejects(take(reader), { name: "InvalidRequest", message: /belongs to cluster/ });
  }
});
