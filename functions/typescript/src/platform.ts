// MACs in each JavaScript runtime. Nothing here imports a module of Node.js, which workerd may lack.

import type * as NodeCrypto from "node:crypto";

import { builtinModule } from "./shared/environment.js";

/** Computes the HMAC-SHA256 of two concatenated texts, in hexadecimal digits. */
export type Mac = (prefix: string, text: string) => string | Promise<string>;

/** Prefers node:crypto, which is synchronous and faster. */
export function createMac(key: string): Mac {
  const encoder = new TextEncoder();
  const bytes = encoder.encode(key);
  const native = builtinModule("node:crypto") as typeof NodeCrypto | undefined;
  if (native) return (prefix, text) => native.createHmac("sha256", bytes).update(prefix).update(text).digest("hex");

  const algorithm = { name: "HMAC", hash: "SHA-256" };
  // The key is cached, not its promise: workerd does not let one request await a promise of another.
  let imported: NodeCrypto.webcrypto.CryptoKey | undefined;
  return async (prefix, text) => {
    imported ??= await crypto.subtle.importKey("raw", bytes, algorithm, false, ["sign"]);
    const mac = new Uint8Array(await crypto.subtle.sign("HMAC", imported, encoder.encode(prefix + text)));
    return mac.toHex();
  };
}
