// Finds effects of one name and one code that change places between replays, by the variables that they capture.
//
// A counter or a token also differs between replays, so only the same values in another order count. Keys that rotate
// look like that too, but then another variable tells the effects apart, and keeps its order.

import type * as Inspector from "node:inspector";
import { isProxy } from "node:util/types";

import type { Effect } from "../effect.js";
import { builtinModule } from "../shared/environment.js";

/** Of each name and code. Every step replays them all. */
const MAX_EFFECTS = 32;
const MAX_PARTS = 64;
const SLOT = "flexlog-functions.captures";

type Properties = Inspector.Runtime.GetPropertiesReturnType;
type Scope = { description: string; object: Record<string, unknown> };

/** The innermost first, and without those of modules. Only a debugger sees them. */
function scopesOf(code: unknown): Scope[] {
  const slot = { code, scopes: [] as Scope[] };
  Reflect.set(globalThis, SLOT, slot);
  try {
    // A session within the thread replies at once, and opens no port.
    const session = new (builtinModule("node:inspector") as typeof Inspector).Session();
    session.connect();
    session.post("Runtime.evaluate", { expression: `globalThis["${SLOT}"].code` }, (_, evaluated) => {
      const query = { objectId: evaluated?.result.objectId ?? "", ownProperties: true };
      session.post("Runtime.getProperties", query, (__, found?: Partial<Properties>) => {
        const objectId = found?.internalProperties?.find(({ name }) => name === "[[Scopes]]")?.value?.objectId;
        const functionDeclaration = `function () { globalThis["${SLOT}"].scopes = Array.from(this); }`;
        session.post("Runtime.callFunctionOn", { objectId, functionDeclaration }, () => {});
      });
    });
    session.disconnect();
  } catch {
    // The runtime has no debugger, or forbids it.
  }
  Reflect.deleteProperty(globalThis, SLOT);
  return slot.scopes.filter(({ description }) => !/^(Global|Module|Script)/.test(description));
}

/** Runs no getter and no trap of a proxy: using a stand-in would make the call stuck. */
function describe(value: unknown, budget: number): string {
  if (typeof value === "function" || isProxy(value) || ArrayBuffer.isView(value)) return "";
  if (typeof value !== "object" || value === null) return String(value).slice(0, 200);
  const keys = Object.keys(value).slice(0, budget);
  const share = Math.floor(budget / (keys.length + 1));
  return `{${keys.map((key) => describe(Object.getOwnPropertyDescriptor(value, key)?.value, share)).join()}}`;
}

/** What the effects of one run have captured. */
export class Captures {
  /** By name and code: the number of effects, and the values of each variable in their order. */
  readonly #groups = new Map<string, { name: string; count: number; variables: Map<string, string[]> }>();

  add({ name, code, arguments: given }: Effect): void {
    const key = `${name} ${code}`;
    const group = this.#groups.get(key) ?? { name, count: 0, variables: new Map<string, string[]>() };
    this.#groups.set(key, group);
    if (given !== undefined || ++group.count > MAX_EFFECTS || this.#groups.size > MAX_EFFECTS) return;
    const scopes = scopesOf(code);
    for (const variable of new Set(String(code).match(/[\p{ID_Continue}$]+/gu))) {
      const scope = scopes.find(({ object }) => Object.hasOwn(object, variable))?.object;
      const values = group.variables.get(variable) ?? [];
      if (scope !== undefined) group.variables.set(variable, [...values, describe(scope[variable], MAX_PARTS)]);
    }
  }

  /** Says which effects have changed places since an earlier run. */
  findSwap(earlier: Captures): string | undefined {
    for (const [key, { name, variables }] of this.#groups) {
      let swapped: string | undefined;
      let isFixed = false;
      for (const [variable, values] of variables) {
        const before = earlier.#groups.get(key)?.variables.get(variable) ?? [];
        const now = values.slice(0, before.length);
        if (now.join() === before.join()) isFixed ||= new Set(now).size > 1;
        else if (now.toSorted().join() === before.toSorted().join()) swapped ??= variable;
      }
      if (swapped && !isFixed) return `its effects '${name}' got the values of '${swapped}' in another order`;
    }
    return undefined;
  }
}
