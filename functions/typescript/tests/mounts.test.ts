// The mounts, over real connections and in real runtimes, without a worker.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { type IncomingMessage, createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";

import type { APIGatewayProxyHandler, APIGatewayProxyHandlerV2, LambdaFunctionURLHandler } from "aws-lambda";
import { type Attempt, fetchHandler, fn } from "flexlog-functions";
import { lambdaHandler } from "flexlog-functions/lambda";
import { type ServeOptions, nodeHandler, serve } from "flexlog-functions/node";

import { echo } from "./programs/functions.js";
import { ENVIRONMENT, PACKAGE, launch, newFolder, run } from "./support/processes.js";
import { RUNTIMES, program } from "./support/runtimes.js";
import { IDLE, KEY, Signer, Stream, TYPE, answer, attempt, gate, parseLines, post, start } from "./support/wire.js";

async function serveHere(t: TestContext, options: ServeOptions) {
  const served = await serve({ signingKey: KEY, port: 0, standalone: false, ...options });
  t.after(() => served.close());
  return served;
}

/** A function whose effect never ends, and the signal of its first attempt. */
function hanging() {
  const [signal, onStart] = gate<AbortSignal>();
  const hang = (running: Attempt) => new Promise(() => onStart(running.signal));
  return { signal, functions: [fn("hang", (ctx) => ctx.run("e", hang))] };
}

for (const { name, streams, skip, start: startRuntime } of RUNTIMES) {
  test(`${name} speaks the protocol`, { skip }, async (t) => {
    const { address, errors } = await startRuntime(t);
    const exchange = async (signer: Signer, ...messages: object[]) => {
      const response = await fetch(address, {
        method: "POST",
        headers: signer.headers,
        body: signer.line(...messages),
      });
      return parseLines(await response.text());
    };
    assert.equal((await exchange(new Signer(), { describe: {} }))[0].manifest.streaming, streams);
    assert.match((await exchange(new Signer("wrong"), { describe: {} }))[0].error, /matches none/);
    assert.match((await exchange(new Signer(), start("foreign")))[0].stuck.message, /not from ctx/);
    const turns = await exchange(new Signer(), start("deep"), answer(0), answer(1));
    assert.deepEqual(turns.flatMap(Object.keys), ["read", "idle", "read", "idle", "end"]);
    const large = "€".repeat(700_000);
    assert.equal((await exchange(new Signer(), start("echo", large), attempt(0)))[2].attempted.done, large);
    // The long number makes the handler use a reviver, which must not overflow this runtime's stack.
    const nested = JSON.parse(`${"[".repeat(1500)}1234567890123456${"]".repeat(1500)}`);
    assert.match((await exchange(new Signer(), start("echo", nested)))[0].end.fail.message, /nested more than/);
    const late = async (isBug: boolean) => {
      return (await exchange(new Signer(), start("lateAwait", isBug), answer(0), answer(1))).at(-1);
    };
    assert.deepEqual(await late(false), { end: { fail: { kind: "failed", message: "declined" } } });
    const refusal = { answer: { op: 0, now: 2000, fail: { kind: "failed", message: "too large" } } };
    const refused = async (isCaught: boolean, ...answers: object[]) => {
      return (await exchange(new Signer(), start("refusedHelper", isCaught), ...answers)).at(-1);
    };
    for (const answers of [
      [refusal, answer(1)],
      [answer(1), refusal],
    ]) {
      assert.match((await refused(false, ...answers)).stuck.message, /never awaited its 'write'/);
      assert.deepEqual(await refused(true, ...answers), { end: { done: null } });
    }
    const errorsBeforeBug = errors();
    assert.match((await late(true)).stuck.message, /RangeError: a planted bug/);
    assert.equal(errorsBeforeBug, "");
    if (!streams) return;

    using stream = new Stream(address);
    const [{ effect }, idle] = await stream.send(start("echo", "é")).take(2);
    assert.deepEqual([effect, idle], [{ op: 0, name: "copy", memo: String(effect.memo) }, IDLE]);
    stream.request.write("\n");
    assert.deepEqual(await stream.take(1), [""]);
    assert.deepEqual(await stream.send(attempt(0)).take(1), [{ attempted: { op: 0, number: 1, done: "é" } }]);
    assert.deepEqual(await stream.send(answer(0, "é")).take(), [{ end: { done: "é" } }]);
    stream.request.end();

    using suspended = new Stream(address);
    await suspended.send(start("approve", "a")).take(3);
    suspended.request.end();
    assert.deepEqual(await suspended.take(), []);
    // The handler logs the planted bug with its stack, and nothing else. Deno adds a report of its own.
    if (name !== "Deno") assert.equal(errors().replace(/^call .* a planted bug\n(?: {4}at .*\n)*/, ""), "");
  });
}

test("the response's header does not wait for the first line", async (t) => {
  using stream = new Stream((await serveHere(t, { functions: [] })).url);
  assert.equal((await stream.response).headers["content-type"], TYPE);
});

test("a request of known length is read before the response begins, as nginx needs", async (t) => {
  const options = { functions: [echo], allowUnsigned: true };
  const body = `[{"describe":{}}${" ".repeat(8 << 20)}]\n`;
  const init = { method: "POST", headers: { "content-type": TYPE, "content-length": String(body.length) }, body };

  const server = createServer(nodeHandler(options)).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  let received: IncomingMessage | undefined;
  server.on("request", (request) => (received = request));
  const response = await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}`, init);
  assert.equal(received?.readableEnded, true);
  assert.match(await response.text(), /manifest/);

  let hasEnded = false;
  async function* chunks() {
    yield Buffer.from(body);
    await new Promise(setImmediate);
    hasEnded = true;
  }
  const fetched = await fetchHandler(options)(new Request(response.url, { ...init, body: chunks(), duplex: "half" }));
  assert.equal(hasEnded, true);
  assert.match(await fetched.text(), /manifest/);
});

test("a lost connection aborts running effects", async (t) => {
  const overHttp = hanging();
  using stream = new Stream((await serveHere(t, { functions: overHttp.functions })).url);
  await stream.send(start("hang"), attempt(0)).take(2);
  const aborted = once(await overHttp.signal, "abort");
  stream.request.destroy();
  await aborted;

  const { signal, functions } = hanging();
  const body = `${JSON.stringify([start("hang"), attempt(0)])}\n`;
  const response = await fetchHandler({ functions, allowUnsigned: true })(post([body]));
  const { aborted: wasAborted } = await signal;
  await response.body?.cancel();
  assert.deepEqual([wasAborted, (await signal).aborted], [false, true]);
});

test("SIGTERM lets a running effect finish, and ends waiting calls' requests", async (t) => {
  const { child, address } = await launch(t, process.execPath, [program("node")]);
  assert.match(address, /^http:\/\/127\.0\.0\.1:\d+$/);
  using running = new Stream(address);
  using waiting = new Stream(address);
  await running.send(start("untilSignal", null, { eager: true })).take(2);
  await waiting.send(start("approve", "a")).take(3);
  const exited = once(child, "exit");
  child.kill("SIGTERM");
  assert.deepEqual(await running.take(), [{ attempted: { op: 0, number: 1, done: "finished" } }, { stopping: {} }]);
  assert.deepEqual(await waiting.take(), [{ stopping: {} }]);
  assert.deepEqual(await exited, [0, null]);
});

test("a draining handler says that it stops, and begins no attempt", async (t) => {
  let runs = 0;
  const pay = fn("pay", (ctx) => ctx.run("pay", () => ++runs, { attempts: 1 }));
  const served = await serveHere(t, { functions: [pay] });
  using stream = new Stream(served.url);
  await stream.send(start("pay")).take(2);
  void served.close();
  assert.deepEqual(await stream.send(attempt(0)).take(), [{ stopping: {} }]);
  assert.equal(runs, 0);
});

test("a turn is sent before its effect blocks the process", async (t) => {
  const pipe = `${newFolder()}/pipe`;
  await run("mkfifo", [pipe]);
  using stream = new Stream((await launch(t, process.execPath, [program("node")])).address);
  assert.deepEqual((await stream.send(start("blocks", pipe, { eager: true })).take(2))[1], IDLE);
  await writeFile(pipe, "go");
  assert.equal((await stream.take(1))[0].attempted.done, "go");
});

test("a server's requestTimeout cuts other requests, but no effect", async (t) => {
  const [released, release] = gate();
  const handler = nodeHandler({ functions: [fn("long", (ctx) => ctx.run("e", () => released))], signingKey: KEY });
  const server = createServer({ requestTimeout: 1000, connectionsCheckingInterval: 500 }, (request, response) => {
    if (request.url === "/") handler(request, response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  using stream = new Stream(url);
  await stream.send(start("long"), attempt(0)).take(2);
  using other = new Stream(`${url}/other`);
  assert.equal((await other.response).statusCode, 408);
  release();
  assert.deepEqual(await stream.take(1), [{ attempted: { op: 0, number: 1, done: null } }]);
});

test("closing gives up on an effect after the grace period", async (t) => {
  const { signal, functions } = hanging();
  const served = await serveHere(t, { functions, grace: 10 });
  using stream = new Stream(served.url);
  await stream.send(start("hang"), attempt(0)).take(2);
  await served.close();
  assert.equal((await signal).aborted, true);
});

test("a rejection outside a turn still ends the process", async () => {
  const code = `import { fetchHandler } from "flexlog-functions";
    fetchHandler({ functions: [] });
    Promise.reject(new Error("unrelated"));`;
  const running = run(process.execPath, ["--input-type=module", "--eval", code], { cwd: PACKAGE, env: ENVIRONMENT });
  await assert.rejects(running, { code: 1, stderr: /unrelated/ });
});

test("a listener refuses a body that was already read, and requests while it drains", async (t) => {
  const handler = nodeHandler({ functions: [echo], allowUnsigned: true });
  const server = createServer((request, response) => void text(request).then(() => handler(request, response)));
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const send = () => fetch(url, { method: "POST", headers: { "content-type": TYPE }, body: "[]\n" });
  assert.match(await (await send()).text(), /before body parsers/);
  await handler.drain();
  assert.equal((await send()).status, 503);
});

test("the Lambda handler takes the events of API Gateway's first format", async () => {
  const handler = lambdaHandler({ functions: [echo], signingKey: KEY });
  handler satisfies APIGatewayProxyHandler & APIGatewayProxyHandlerV2 & LambdaFunctionURLHandler;
  const signer = new Signer();
  const headers = { "Content-Type": TYPE, "FlexLog-Signature": signer.headers["flexlog-signature"] };
  const { body } = await handler({ httpMethod: "POST", headers, body: signer.line(start("echo", "é"), attempt(0)) });
  assert.equal(parseLines(body)[2].attempted.done, "é");
  assert.equal((await handler({ headers: null, body: null })).statusCode, 405);
});
