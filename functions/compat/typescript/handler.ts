// Serves all programs at the address in the argument.

/* oxlint-disable import/no-unassigned-import -- each theme declares its programs */
import "./arguments.js";
import "./classes.js";
import "./clients.js";
import "./combinators.js";
import "./schemas.js";
import "./workflows.js";

import { serve } from "flexlog-functions/node";

import { functions } from "./support.js";

const { hostname, port } = new URL(`http://${process.argv[2]}`);
await serve({ functions, host: hostname, port: Number(port), streaming: process.env.STREAMING === "1" });
