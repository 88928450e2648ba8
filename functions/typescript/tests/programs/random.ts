// Random programs of Promise's combinators and JavaScript's values, for any release of the package.

import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { inspect } from "node:util";

import type * as Sdk from "flexlog-functions";

export interface Program {
  seed: string;
  /** Uses only what fdda944 accepts. */
  isPlain: boolean;
}

/** A number below `limit` that follows from `seed`. */
export function draw(seed: string, limit: number): number {
  return createHash("sha256").update(seed).digest().readUInt32BE() % limit;
}

/** A value, and what an effect that returns it must yield. */
function valueOf(seed: string, isPlain: boolean): [unknown, unknown] {
  const plain = [null, true, 0.1, 2 ** 53, "é😀", [], { b: 1, 2: [{}], a: "" }];
  const rich = [2n ** 70n, NaN, "\udc00", [undefined], new Set([3, 1]), new Map([[1n, [null]]]), { $flexlog: 1 }];
  const pairs = (isPlain ? plain : [...plain, ...rich]).map((value): [unknown, unknown] => [value, value]);
  if (!isPlain) pairs.push([new Date(0), new Date(0).toJSON()], [Buffer.of(1), { type: "Buffer", data: [1] }]);
  const [value, expected] = pairs[draw(`${seed} value`, pairs.length)] ?? assert.fail();
  return [
    { seed, value },
    { seed, value: expected },
  ];
}

export function randomHandler({ Failure, fetchHandler, fn, table }: typeof Sdk) {
  const random = fn("random", async (ctx, { seed: root, isPlain }: Program) => {
    const seen: string[] = [];

    async function effect(context: Sdk.Context, seed: string): Promise<unknown> {
      const [value, expected] = valueOf(seed, isPlain);
      const token = randomUUID();
      const result = await context.run("e", () => token && value);
      // Combinators would hide an exception.
      if (inspect(result, { depth: null }) !== inspect(expected, { depth: null })) seen.push(`WRONG ${seed}`);
      return result;
    }

    async function evaluate(seed: string, depth: number): Promise<unknown> {
      const part = (index: number) => evaluate(`${seed}.${index}`, depth - 1);
      const parts = () => [part(0), part(1), ctx.sleep(1)];
      const leaves = [
        () => effect(ctx, seed),
        () => effect(ctx, seed),
        () => effect(ctx.shielded(), seed),
        () => ctx.run("e", () => Promise.reject(new Failure(seed))),
        () => ctx.write(table("seen"), ctx.uuid(), seen.length),
        () => ctx.race([ctx.promise(), ctx.sleep(1)]),
        () => ctx.sync().then(() => Promise.reject(isPlain ? new Failure(seed) : new Error(seed))),
      ];
      const combinators = [
        () => Promise.all(parts()),
        () => Promise.race(parts()),
        () => Promise.any(parts()),
        () => Promise.allSettled(parts()).then((all) => all.map(({ status }) => status)),
        () =>
          part(0).then(
            () => part(1),
            () => part(2),
          ),
        () => part(0).finally(() => part(1)),
        async () => {
          const early = part(0);
          return [await part(1).catch(String), await early];
        },
      ];
      const choices: (() => Promise<unknown>)[] = depth === 0 ? leaves : combinators;
      const value = await choices[draw(seed, choices.length)]?.();
      seen.push(`${seed} ${ctx.now()} ${inspect(value, { depth: null, breakLength: Infinity })}`);
      return value;
    }

    const first = await evaluate(root, 3).then(() => "done", String);
    return [first, await evaluate(`${root}+`, 1).then(() => "done", String), seen];
  });
  return fetchHandler({ functions: [random], allowUnsigned: true });
}
