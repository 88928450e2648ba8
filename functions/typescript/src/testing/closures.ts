// Reads the variables that a function captures. Only a debugger sees those, so this needs Node.js 20.16.

import { builtinModule } from "../shared/environment.js";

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
  disconnect(): void;
  post(method: string, parameters: object, reply: (error: unknown, response?: Response) => void): void;
}
type Scope = { description: string; object: Record<string, unknown> };

/** The innermost first. */
function scopesOf(session: Session, code: unknown): Scope[] {
  // A session within the thread replies at once, and opens no port.
  function ask(method: string, parameters: object): Response | undefined {
    let response: Response | undefined;
    session.post(`Runtime.${method}`, parameters, (_, given) => (response = given));
    return response;
  }
  const slot = { code, scopes: [] as Scope[] };
  const name = `globalThis["${SLOT}"]`;
  Reflect.set(globalThis, SLOT, slot);
  const objectId = ask("evaluate", { expression: `${name}?.code` })?.result?.objectId;
  const internals = ask("getProperties", { objectId, ownProperties: true })?.internalProperties;
  ask("callFunctionOn", {
    objectId: internals?.find((each) => each.name === "[[Scopes]]")?.value.objectId,
    functionDeclaration: `function () { ${name}.scopes = Array.from(this); }`,
  });
  Reflect.deleteProperty(globalThis, SLOT);
  return slot.scopes.filter(({ description }) => !/^(Global|Module|Script)/.test(description));
}

/** Runs no getter and no trap of a proxy: using a stand-in would make the call stuck. */
function describe(value: unknown, budget: number): string {
  if (typeof value === "function") return "";
  if (typeof value !== "object" || value === null) return String(value).slice(0, 200);
  const types = builtinModule("node:util/types") as { isProxy(value: unknown): boolean };
  if (types.isProxy(value) || ArrayBuffer.isView(value)) return "";
  const keys = Object.keys(value).slice(0, budget);
  const share = Math.floor(budget / (keys.length + 1));
  return `{${keys.map((key) => describe(Object.getOwnPropertyDescriptor(value, key)?.value, share)).join()}}`;
}

/** A text for each captured variable that `code` names, except those of modules. */
export function describeCaptures(code: unknown): Map<string, string> {
  const captures = new Map<string, string>();
  let session: Session | undefined;
  try {
    const opened = new (builtinModule("node:inspector") as { Session: new () => Session }).Session();
    opened.connect();
    session = opened;
    const scopes = scopesOf(session, code);
    for (const variable of new Set(String(code).match(/[\p{ID_Continue}$]+/gu))) {
      const scope = scopes.find(({ object }) => Object.hasOwn(object, variable));
      if (scope !== undefined) captures.set(variable, describe(scope.object[variable], MAX_PARTS));
    }
  } catch {
    // The runtime has no debugger, or forbids it.
  }
  session?.disconnect();
  return captures;
}
