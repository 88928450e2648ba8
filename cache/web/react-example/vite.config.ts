import { defineConfig } from "vite";

// `npm run dev` gets its sites and tokens from `flexlog-cache-site demo`.
const demo = "http://127.0.0.1:8490";

export default defineConfig({
  server: { proxy: { "/sites": demo, "/token": demo } },
  build: { chunkSizeWarningLimit: 1000 },
});
