// What only some runtimes have. Nothing here imports a module of Node.js.

const optional = globalThis as {
  process?: { env?: Record<string, string | undefined>; getBuiltinModule?: (name: string) => unknown };
};

/** A module of Node.js, such as `node:fs`, if the runtime has it. */
export function builtinModule(name: string): unknown {
  return optional.process?.getBuiltinModule?.(name);
}

export function environmentVariable(name: string): string | undefined {
  try {
    return optional.process?.env?.[name];
  } catch {
    // Deno throws without --allow-env.
    return undefined;
  }
}
