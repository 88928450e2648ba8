// Proxies, timers and limits, with a `fetch` that answers from a script.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { Readable } from "node:stream";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Client, type ClientOptions } from "flexlog";

import { take, texts } from "./cases/kit.js";

type Step = (init: RequestInit) => Response | Promise<Response>;

const NODE = "http://127.0.0.1:1";
const OTHER = "http://127.0.0.1:2";
const PATH = "/v1/colors/a/records";
const JSON_TYPE = { "content-type": "application/json" };

function reply(status: number, body: BodyInit | null = null, headers: Record<string, string> = {}): Step {
  return () => new Response(body, { status, headers });
}

const appended = reply(200, '{"number":"1.7"}');
const stream = (body: BodyInit) => reply(200, body, { "content-type": "text/event-stream" });
const event = (id: string) => `id: ${id}\ndata: {"number":"${id}","time":null,"data":"é${id}","tags":[]}\n\n`;
const silent: Step = async ({ signal }) => {
  await once(signal!, "abort");
  throw signal!.reason;
};

/** The last step repeats. */
function scripted(steps: Step[], options: ClientOptions = {}) {
  const requests: (RequestInit & { url: string; headers: Record<string, string> })[] = [];
  const warnings: string[] = [];
  const client = new Client({
    url: NODE,
    logger: { warn: (text) => warnings.push(text) },
    fetch: async (url, init) => {
      requests.push({ ...init, url, headers: init.headers as Record<string, string> });
      return (steps[requests.length - 1] ?? steps.at(-1)!)(init);
    },
    ...options,
  });
  return { client, log: client.color("a"), requests, warnings };
}

test("an answer that is not FlexLog's is explained, and acknowledges nothing", async () => {
  const answers: [Step, string, RegExp][] = [
    [reply(401, "<html>"), "Unauthenticated", /USER:PASSWORD/],
    [reply(403, '{"message":"no"}'), "Denied", /access rules/],
    [reply(413, "null"), "InvalidRequest", /client_max_body_size/],
    [reply(503), "OutcomeUnknown", /a proxy at .* answers with status 503/],
    [reply(200, '{"numb', JSON_TYPE), "OutcomeUnknown", /does not answer/],
    [reply(404, "<html>"), "FlexLogError", /after `http`/],
    [reply(200, "<html>"), "FlexLogError", /after `http`/],
    [reply(200, "{}", JSON_TYPE), "FlexLogError", /after `http`/],
    [reply(507, '{"code":"full","detail":"no space","next_step":"trim"}'), "Full", /^no space. Trim$/],
    [reply(507, '{"code":"full","detail":"no space. Trim","next_step":"Trim."}'), "Full", /^no space. Trim.$/],
    [reply(429, null, { "retry-after": "3600" }), "OverLimit", /too many requests/],
  ];
  for (const [step, name, message] of answers) {
    const { log, requests } = scripted([step]);
    await assert.rejects(log.append("tea"), { name, message });
    assert.equal(requests.length, 1);
  }
  for (const step of [reply(200, "<html>"), stream("data: {}\n\n"), stream("x".repeat(17 << 20))]) {
    await assert.rejects(take(scripted([step]).log.follow()), { code: "not_flexlog" });
  }
});

test("a committed log reports a node that lacks the option, and does not read without it", async () => {
  const refusal = reply(400, '{"code":"bad_request","detail":"unknown parameter committed","next_step":"fix it"}');
  const { log, requests } = scripted([refusal]);
  await assert.rejects(log.committed().tail(), { name: "InvalidRequest", message: /committed/ });
  assert.deepEqual(
    requests.map(({ url }) => url),
    [`${NODE}/v1/colors/a/tail?committed=true`],
  );
});

test("a request that a proxy has not passed on is retried, after its Retry-After", async () => {
  const { log, requests } = scripted([reply(408), reply(429, null, { "retry-after": "0.3" }), appended]);
  const started = performance.now();
  assert.equal(String(await log.append("tea")), "1.7");
  assert(performance.now() - started >= 300);
  assert.equal(requests.length, 3);
});

test("a redirect keeps the request, and takes no credentials to another origin", async () => {
  const moved = (status: number, location: string) => [reply(status, null, { location }), appended];
  const { log, requests } = scripted(moved(308, `/new${PATH}`), { url: "ann:p%40ss@127.0.0.1:1/old/", token: "t" });
  await log.append("tea", { tags: ["x"] });
  assert.deepEqual(
    requests.map(({ url }) => url),
    [`${NODE}/old${PATH}?tag=x`, `${NODE}/new${PATH}?tag=x`],
  );
  assert.deepEqual({ ...requests[1], url: "" }, { ...requests[0], url: "" });
  assert.equal(requests[1]?.headers.authorization, `Basic ${btoa("ann:p@ss")}`);

  assert.equal(String(await scripted(moved(307, OTHER + PATH)).log.append("tea")), "1.7");
  for (const refused of [
    scripted(moved(307, OTHER + PATH), { token: "t" }),
    scripted(moved(307, NODE + PATH), { url: "https://127.0.0.1:1" }),
    scripted(moved(303, PATH)),
    scripted(moved(307, PATH).slice(0, 1)),
  ]) {
    await assert.rejects(refused.log.append("tea"), /redirects to/);
  }
});

test("a frozen node is left after the client's timeout, or the caller's", async () => {
  const own = scripted([silent, appended], { url: `${NODE},${OTHER}`, timeoutMs: 20, idempotent: true });
  await own.log.append("tea");
  const callers = scripted([silent, appended], { url: [NODE, OTHER] });
  await assert.rejects(callers.log.tail({ signal: AbortSignal.timeout(600) }), { name: "TimeoutError" });
  await callers.log.append("tea");
  for (const { requests } of [own, callers]) assert.equal(requests[1]?.url, OTHER + PATH);
});

test("each address gets one attempt after the time for retries", async () => {
  const url = [NODE, OTHER, "http://127.0.0.1:3"];
  const options = { url, timeoutMs: 20, retryForMs: 0 };
  await scripted([silent, reply(503, null, { "retry-after": "3600" }), appended], options).log.append("tea", {
    idempotencyKey: "k",
  });

  // Concurrent calls move the current address under each other.
  const { client, requests } = scripted([silent, reply(503)], options);
  await Promise.all(["a", "b"].map((name) => assert.rejects(client.color(name).tail(), { name: "Unavailable" })));
  for (const path of ["/v1/colors/a/tail", "/v1/colors/b/tail"]) {
    const tried = requests.map((request) => request.url).filter((target) => target.endsWith(path));
    assert.deepEqual(
      tried.toSorted(),
      url.map((node) => node + path),
    );
  }

  for (const step of [silent, reply(429)]) {
    const unrepeated = scripted([step], options);
    await assert.rejects(unrepeated.log.append("tea"));
    assert.equal(unrepeated.requests.length, 1);
  }
});

test("an abort or a close leaves a write in doubt only if it was sent", async () => {
  const { client, log, requests } = scripted([silent]);
  await assert.rejects(log.append("tea", { signal: AbortSignal.abort() }), { name: "AbortError" });
  assert.equal(requests.length, 0);
  const controller = new AbortController();
  const outcomes = Promise.all([
    assert.rejects(log.append("tea", { signal: controller.signal, idempotencyKey: "k" }), { idempotencyKey: "k" }),
    assert.rejects(log.append("tea"), { name: "OutcomeUnknown", code: "closed" }),
    assert.rejects(log.tail(), { name: "FlexLogError", code: "closed" }),
  ]);
  await nextTurn();
  controller.abort();
  client.close();
  await outcomes;
  assert.equal(requests.length, 3);
});

test("a token function that hangs obeys the timeout, a signal and a close", async () => {
  const hang = () => new Promise<string>(() => {});
  const timedOut = { name: "Unavailable", retryable: true, message: /'token' has not returned within 20 ms/ };
  await assert.rejects(scripted([appended], { token: hang, timeoutMs: 20 }).log.append("tea"), timedOut);
  const tokens = ["revoked"];
  const renewing = scripted([reply(401)], { token: () => tokens.pop() ?? hang(), timeoutMs: 20 });
  await assert.rejects(renewing.log.tail(), timedOut);

  const { client, log, requests } = scripted([appended], { token: hang });
  const controller = new AbortController();
  const aborted = log.append("tea", { signal: controller.signal });
  controller.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  const followed = take(log.follow());
  const closed = log.append("tea");
  client.close();
  await assert.rejects(closed, { name: "FlexLogError", code: "closed" });
  assert.deepEqual(await followed, []);
  assert.equal(requests.length, 0);
});

test("calls leave no listeners on their signal", async () => {
  const { signal } = new AbortController();
  const { log } = scripted([reply(429), appended, stream(event("1.0"))], { token: async () => "t" });
  await log.append("tea", { signal });
  for await (const _ of log.follow({ signal })) break;
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("an iterator can be ended while it waits", async () => {
  const { client, log, requests } = scripted([stream(new ReadableStream()), silent]);
  for (const iterator of [log.follow(), log.follow(), log.records(), client.colors()]) {
    const next = iterator.next();
    await nextTurn();
    await iterator.return();
    assert.equal((await next).done, true);
  }
  for (const error of [undefined, new Error("enough")]) {
    const readable = Readable.from(log.follow()).resume();
    const ended = once(readable, "close").catch((reason: unknown) => assert.equal(reason, error));
    await nextTurn();
    readable.destroy(error);
    await ended;
  }
  assert.equal(requests.filter(({ signal }) => signal?.aborted).length, 6);
});

test("requests in flight and waiting calls are bounded", async () => {
  const { client, log, requests } = scripted([silent]);
  const calls = Array.from({ length: 64 + 16_384 }, () => log.append("tea").catch((error: Error) => error.name));
  await assert.rejects(log.append("tea"), { name: "OverLimit", message: /use appendBatch/ });
  client.close();
  assert.equal((await Promise.all(calls)).filter((name) => name === "OutcomeUnknown").length, 64);
  assert.equal(requests.length, 64);
});

test("colors go over pages", async () => {
  const page = (name: string, next: string | null) => {
    return reply(200, JSON.stringify({ colors: [{ name, owner: "root", shards: [1] }], next }));
  };
  const { client, requests } = scripted([page("a&b", "a&b"), page("c", null)]);
  assert.deepEqual(
    (await take(client.colors())).map(({ name }) => name),
    ["a&b", "c"],
  );
  assert.equal(requests[1]?.url, `${NODE}/v1/colors?limit=1000&after=a%26b`);
});

test("events may arrive byte by byte, with CR LF, comments and names of later releases", async () => {
  const text = `:\n\n${event("1.0").replaceAll("\n", "\r\n")}event: later\ndata: ?\n\n${event("1.1")}`;
  const bytes = new ReadableStream({
    start: (controller) => new TextEncoder().encode(text).forEach((byte) => controller.enqueue(Uint8Array.of(byte))),
  });
  assert.deepEqual(await texts(scripted([stream(bytes)]).log.follow(), 2), ["é1.0", "é1.1"]);
});

test("a trim below the progress of a quiet tag is no loss", async () => {
  const trimmed = (point: string) => `event: trimmed\nid: ${point}\ndata: {"trimmed":"${point}"}\n\n`;
  const steps = [stream(`${event("1.0")}id: 1.9\n\n`), stream(trimmed("1.9") + event("1.10") + trimmed("1.11"))];
  const { log, requests } = scripted(steps);
  const records = log.follow({ tag: "quiet" });
  assert.deepEqual(await texts(records, 2), ["é1.0", "é1.10"]);
  assert.equal(requests[1]?.headers["last-event-id"], "1.9");
  await assert.rejects(take(records), { name: "Trimmed", message: /Continue from 1.12/ });
});

test("a follower replaces a stream that has fallen silent, at the next address", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const steps = [stream(new ReadableStream()), stream(event("1.0"))];
  const { log, requests, warnings } = scripted(steps, { url: [NODE, OTHER] });
  const received = texts(log.follow(), 1);
  for (const ms of [44_999, 1, 50]) {
    await nextTurn();
    assert.equal(warnings.length, ms === 50 ? 1 : 0);
    t.mock.timers.tick(ms);
  }
  assert.deepEqual(await received, ["é1.0"]);
  assert.match(warnings[0]!, /timed out after 45000 ms/);
  assert(requests[1]?.url.startsWith(OTHER));
});
