// Finds effects of one name and one code that change places between replays, by the variables that they capture.
//
// Only a debugger sees those, so this needs Node.js 20.16. A counter or a token also differs between replays, so only the
// same values in another order count.

import type { Effect } from "../effect.js";

/** Of each name and code. Every step replays them all. */
const MAX_EFFECTS = 32;
const MAX_PARTS = 64;
const SLOT = "flexlog-functions.captures";

interface Remote {
  objectId?: string;
}
interface Response {
  result?: Remote;
  internalProperties?: { name: string; value: Remote }[];
}
interface Session {
  connect(): void;
  post(method: string, parameters: object, reply: (error: unknown, response?: Response) => void): void;
}
type Scope = { description: string; object: Record<string, unknown> };

let session: Session | null | undefined;

function connect(): Session | null {
  try {
    const { process } = globalThis as { process?: { getBuiltinModule(name: string): unknown } };
    const inspector = process?.getBuiltinModule("node:inspector") as { Session: new () => Session };
    const opened = new inspector.Session();
    opened.connect();
    return opened;
  } catch {
    return null;
  }
}

/** A session within the thread replies at once, and opens no port. */
function ask(method: string, parameters: object): Response | undefined {
  if (session === undefined) session = connect();
  let response: Response | undefined;
  session?.post(`Runtime.${method}`, { objectGroup: SLOT, ...parameters }, (_, given) => (response = given));
  return response;
}

/** The innermost first. */
function scopesOf(code: unknown): Scope[] {
  const slot = { code, scopes: [] as Scope[] };
  const name = `globalThis["${SLOT}"]`;
  Reflect.set(globalThis, SLOT, slot);
  const objectId = ask("evaluate", { expression: `${name}?.code` })?.result?.objectId;
  const internals = ask("getProperties", { objectId, ownProperties: true })?.internalProperties;
  ask("callFunctionOn", {
    objectId: internals?.find((each) => each.name === "[[Scopes]]")?.value.objectId,
    functionDeclaration: `function () { ${name}.scopes = Array.from(this); }`,
  });
  ask("releaseObjectGroup", {});
  Reflect.deleteProperty(globalThis, SLOT);
  return slot.scopes.filter(({ description }) => !/^(Global|Module|Script)/.test(description));
}

/** Runs no getter and no trap of a proxy: using a stand-in would make the call stuck. */
function describe(value: unknown, budget: number): string {
  if (typeof value === "function") return "";
  if (typeof value !== "object" || value === null) return String(value).slice(0, 200);
  const { process } = globalThis as { process?: { getBuiltinModule(name: string): unknown } };
  const types = process?.getBuiltinModule("node:util/types") as { isProxy(value: unknown): boolean };
  if (types.isProxy(value) || ArrayBuffer.isView(value)) return "";
  const keys = Object.keys(value).slice(0, budget);
  const share = Math.floor(budget / (keys.length + 1));
  return `{${keys.map((key) => describe(Object.getOwnPropertyDescriptor(value, key)?.value, share)).join()}}`;
}

/** What the effects of one run have captured. */
export class Captures {
  /** By name and code: the number of effects, and the values of each variable in their order. */
  readonly #groups = new Map<string, { name: string; count: number; variables: Map<string, string[]> }>();

  add({ name, code }: Effect): void {
    const key = `${name} ${code}`;
    const group = this.#groups.get(key) ?? { name, count: 0, variables: new Map<string, string[]>() };
    this.#groups.set(key, group);
    if (++group.count > MAX_EFFECTS || this.#groups.size > MAX_EFFECTS) return;
    const scopes = scopesOf(code);
    for (const variable of new Set(String(code).match(/[\p{ID_Continue}$]+/gu))) {
      const scope = scopes.find(({ object }) => Object.hasOwn(object, variable));
      if (scope === undefined) continue;
      group.variables.set(variable, [
        ...(group.variables.get(variable) ?? []),
        describe(scope.object[variable], MAX_PARTS),
      ]);
    }
  }

  /** Says which effects have changed places since an earlier run. */
  findSwap(earlier: Captures): string | undefined {
    for (const [key, { name, variables }] of this.#groups) {
      for (const [variable, values] of variables) {
        const before = earlier.#groups.get(key)?.variables.get(variable) ?? [];
        const now = values.slice(0, before.length);
        if (now.join() !== before.join() && now.toSorted().join() === before.toSorted().join()) {
          return `its effects '${name}' got the values of '${variable}' in another order in a replay`;
        }
      }
    }
    return undefined;
  }
}
