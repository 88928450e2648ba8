// The TypeScript program of the conformance suite in functions/conformance: an interpreter of JSON steps.

import { closeSync, openSync } from "node:fs";
import { connect } from "node:net";
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";

import { Failure, RetryAfter, fn, keyed, table } from "flexlog-functions";
import { serve } from "flexlog-functions/node";

/** @import { Attempt, ColorRecord, MessageContext as Context, Operation } from "flexlog-functions" */
/** @typedef {{ do: string } & Record<string, any>} Step */
/** @typedef {{ report: string, kill: string | null, step: Step }} Input */

/**
 * Reports an attempt to the suite, and ends as the suite says.
 * @param {string} address
 * @param {{ call: string, name: string }} effect
 * @param {Attempt} attempt
 */
async function report(address, effect, { idempotencyKey, signal }) {
  const { hostname, port } = new URL(`tcp://${address}`);
  const socket = connect({ host: hostname, port: Number(port), signal });
  socket.write(`${JSON.stringify({ ...effect, once: idempotencyKey })}\n`);
  /** @type {string} */
  const line = await new Promise((resolve, reject) => {
    createInterface({ input: socket }).on("line", resolve).on("error", reject);
    socket.on("error", reject).on("close", () => reject(new Error("the suite has closed the connection")));
  }).finally(() => socket.destroy());
  const reply = JSON.parse(line);
  if ("done" in reply) return reply.done;
  if (reply.final) throw new Failure(reply.fail);
  throw reply.after === undefined ? new Error(reply.fail) : new RetryAfter(reply.fail, { seconds: reply.after });
}

/** One run of a function. */
class Interpreter {
  #input;
  #endedSteps = 0;

  /** @param {Input} input */
  constructor(input) {
    this.#input = input;
  }

  /**
   * @param {Context} ctx
   * @param {Step} step
   * @returns {Promise<any>}
   */
  async evaluate(ctx, step) {
    /** @type {Step[]} */
    const steps = step.steps;
    switch (step.do) {
      case "value":
        return step.value;
      case "seq":
      case "sum": {
        const values = [];
        for (const each of steps) values.push(await this.evaluate(ctx, each));
        return step.do === "seq" ? values : values.reduce((sum, value) => sum + (value ?? 0), 0);
      }
      case "all":
        return Promise.all(steps.map((each) => this.evaluate(ctx, each)));
      case "race": {
        const { winner, value } = await this.#finish(ctx, ctx.race(steps.map((each) => this.#begin(ctx, each))));
        return [winner, value];
      }
      case "try":
        try {
          return { done: await this.evaluate(ctx, step.step) };
        } catch (error) {
          if (!(error instanceof Failure)) throw error;
          return error.kind === "failed" ? { fail: "failed", message: error.message } : { fail: error.kind };
        }
      case "shielded":
        return this.evaluate(ctx.shielded(), step.step);
      case "fail":
        throw new Failure(step.message);
      case "bug":
        throw new Error("a planted bug");
      case "id":
        return ctx.id;
      case "key":
        return ctx.key;
      case "now":
        return ctx.now();
      case "random":
        return String(ctx.random());
      case "write": {
        const value = await this.evaluate(ctx, step.step);
        await this.#finish(ctx, ctx.write(table(step.table), step.key, value));
        return value;
      }
      case "sleep_until":
        return this.#finish(ctx, ctx.sleepUntil(await this.evaluate(ctx, step.step)));
      case "send_message":
        return this.#finish(ctx, ctx.sendMessage(await this.evaluate(ctx, step.step), step.name, step.value));
      case "cancel":
        return this.#finish(ctx, ctx.cancel(await this.evaluate(ctx, step.step)));
      default:
        return this.#finish(ctx, this.#begin(ctx, step));
    }
  }

  /**
   * @param {Context} ctx
   * @param {Step} step
   * @returns {Operation<unknown>}
   */
  #begin(ctx, step) {
    const duration = (/** @type {number | undefined} */ seconds) => (seconds == null ? undefined : { seconds });
    switch (step.do) {
      case "read":
        return ctx.read(table(step.table), step.key);
      case "delete":
        return ctx.delete(table(step.table), step.key);
      case "scan":
        return ctx.scan(table(step.table), { prefix: step.prefix, limit: step.limit, after: step.after });
      case "call":
      case "send": {
        const target = step.key == null ? run : keyedRun.key(step.key);
        const input = { ...this.#input, step: step.step };
        const options = { after: duration(step.after) };
        return step.do === "call" ? ctx.call(target, input, options) : ctx.send(target, input, options);
      }
      case "effect": {
        const { attempts, first, timeout } = step.retry ?? {};
        const retry = { attempts, first: duration(first), timeout: duration(timeout) };
        const effect = { call: ctx.id, name: step.name };
        return ctx.run(step.name, (attempt) => report(this.#input.report, effect, attempt), retry);
      }
      case "sleep":
        return ctx.sleep({ seconds: step.seconds });
      case "promise":
        return ctx.promise();
      case "signal":
        return ctx.signal(step.name);
      case "receive":
        return ctx.receive(step.name);
      case "append":
        return ctx.append(step.color, step.records);
      case "sync":
        return ctx.sync();
      default:
        throw new Error(`unknown step '${step.do}'`);
    }
  }

  /**
   * Awaits an operation, and kills the process the first time that a call gets this far.
   * @template T
   * @param {Context} ctx
   * @param {Operation<T>} operation
   */
  async #finish(ctx, operation) {
    try {
      return await operation;
    } finally {
      const { kill } = this.#input;
      if (kill !== null && createOnce(`${kill}/${ctx.id}-${++this.#endedSteps}`)) process.kill(process.pid, "SIGKILL");
    }
  }
}

/** @param {string} path */
function createOnce(path) {
  try {
    closeSync(openSync(path, "wx"));
    return true;
  } catch (error) {
    if (/** @type {NodeJS.ErrnoException} */ (error).code === "EEXIST") return false;
    throw error;
  }
}

/** @type {(ctx: Context, input: Input) => Promise<unknown>} */
const interpret = (ctx, input) => new Interpreter(input).evaluate(ctx, input.step);
const run = fn("run", interpret);
const keyedRun = keyed("keyed.run", interpret);
const consume = fn("consume", async (ctx, /** @type {ColorRecord} */ record) => {
  await ctx.write(table("consumed"), record.number, record);
});

const { values } = parseArgs({ options: { listen: { type: "string" }, "no-streaming": { type: "boolean" } } });
const { hostname, port } = new URL(`tcp://${values.listen ?? "127.0.0.1:0"}`);
const functions = [run, keyedRun, consume];
await serve({ functions, host: hostname, port: Number(port), streaming: !values["no-streaming"] });
