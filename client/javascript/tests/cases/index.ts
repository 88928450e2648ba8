// The cases of runtimes.test.ts. This module is also what workerd and Chromium load.

import { FAULTS } from "./faults.js";
import { INPUT } from "./input.js";
import { Kit, type Setup } from "./kit.js";
import { LOG } from "./log.js";
import { TOKENS } from "./tokens.js";

export const CASES = { ...LOG, ...INPUT, ...FAULTS, ...TOKENS };

export async function runCase(setup: Setup): Promise<void> {
  const kit = new Kit(setup);
  try {
    await CASES[setup.title]!(kit);
  } finally {
    kit.close();
  }
}
