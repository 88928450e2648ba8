// The download size of each library with its WebSocket client: scripts and WebAssembly, minified and gzipped.

import fs from "node:fs";
import path from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { PACKAGE } from "../tests/support/processes.js";

const OWN_WASM = "dist/core_bg.wasm";
/** The `wasm` files are not bundled into the scripts, but counted separately. */
const PAGES = {
  flexlog: { imports: ["flexlog-cache"], external: ["yjs"], wasm: [OWN_WASM] },
  "flexlog with Yjs": { imports: ["flexlog-cache", "yjs"], external: [], wasm: [OWN_WASM] },
  yjs: { imports: ["yjs", "y-websocket"], external: [], wasm: [] },
  automerge: {
    imports: ["@automerge/automerge-repo/slim", "@automerge/automerge-repo-network-websocket"],
    external: [],
    wasm: ["node_modules/@automerge/automerge/dist/automerge.wasm"],
  },
  loro: {
    imports: ["loro-crdt", "loro-websocket", "loro-adaptors/loro"],
    external: ["*.wasm"],
    wasm: ["node_modules/loro-crdt/bundler/loro_wasm_bg.wasm"],
  },
};

/** @param {keyof typeof PAGES} page */
export async function packageBytes(page) {
  const { imports, external, wasm } = PAGES[page];
  const contents = imports.map((name, index) => `export * as module${index} from "${name}";`).join("");
  const stdin = { contents, resolveDir: PACKAGE };
  const { outputFiles } = await build({ stdin, external, bundle: true, minify: true, format: "esm", write: false });
  const modules = wasm.map((file) => fs.readFileSync(path.join(PACKAGE, file)));
  const files = [...outputFiles.map((file) => file.contents), ...modules];
  return files.reduce((sum, file) => sum + gzipSync(file, { level: 9 }).length, 0);
}
