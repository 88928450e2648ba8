// Reads a JSON array of requests for the random programs, and prints the array of their responses.

import { json } from "node:stream/consumers";

import * as sdk from "flexlog-functions";

import { post } from "../support/wire.js";
import { randomHandler } from "./random.js";

const handler = randomHandler(sdk);
const bodies = (await json(process.stdin)) as string[];
const responses = await Promise.all(bodies.map(async (body) => (await handler(post([body]))).text()));
process.stdout.write(JSON.stringify(responses));
