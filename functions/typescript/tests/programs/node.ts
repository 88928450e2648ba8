import { once } from "node:events";
import { readFileSync } from "node:fs";

import { fn } from "flexlog-functions";
import { serve } from "flexlog-functions/node";

import { functions } from "./functions.js";

const untilSignal = fn("untilSignal", (ctx) => ctx.run("wait", () => once(process, "SIGTERM").then(() => "finished")));

const blocks = fn("blocks", (ctx, pipe: string) => ctx.run("read", () => readFileSync(pipe, "utf8")));

await serve({ functions: [...functions, untilSignal, blocks], port: 0 });
