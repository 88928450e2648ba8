// What workerd runs.

import { Client } from "flexlog";

import { runCase } from "../cases/index.js";
import type { Setup } from "../cases/kit.js";

// workerd forbids timers, randomness and I/O while a module loads.
new Client().color("unused");

/** Outlives the request that has created it. */
let shared: Client | undefined;

async function handle(request: Request): Promise<unknown> {
  if (new URL(request.url).pathname === "/case") return runCase((await request.json()) as Setup);
  shared ??= new Client({ url: await request.text(), idempotent: true });
  return shared.color("shared").append("tea");
}

export default {
  fetch: (request: Request) =>
    handle(request).then(
      (result) => new Response(String(result)),
      (error: Error) => new Response(`${error}\n${error.stack}`, { status: 500 }),
    ),
};
