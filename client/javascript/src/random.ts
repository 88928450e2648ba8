// Idempotency keys that differ between the clones of a memory snapshot.

import { builtinModule } from "./shared/environment.js";

interface FileSystem {
  openSync(path: string, flags: string): number;
  readSync(descriptor: number, buffer: Uint8Array): number;
  closeSync(descriptor: number): void;
}

/** Bytes from the kernel, or zeros if the runtime has no access to it. */
function kernelBytes(length: number): Uint8Array {
  const bytes = new Uint8Array(length);
  // Deno would prompt its user for a permission.
  const fs = "Deno" in globalThis ? undefined : (builtinModule("node:fs") as FileSystem | undefined);
  if (fs === undefined) return bytes;
  let descriptor;
  try {
    descriptor = fs.openSync("/dev/urandom", "r");
    fs.readSync(descriptor, bytes);
  } catch {
    // Windows and sandboxes lack the file. The other sources remain.
  }
  if (descriptor !== undefined) fs.closeSync(descriptor);
  return bytes;
}

/** The generator of `crypto` keeps its state in the process, so clones would all draw the same key from it alone. */
export function randomKey(): string {
  const kernel = kernelBytes(16);
  const clocks = new Uint8Array(Float64Array.of(Date.now(), performance.now()).buffer);
  const bytes = crypto.getRandomValues(new Uint8Array(16)).map((byte, index) => byte ^ kernel[index]! ^ clocks[index]!);
  return bytes.toHex();
}
