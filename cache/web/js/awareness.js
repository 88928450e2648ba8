// The entry `flexlog-cache/awareness`. `awareness.d.ts` describes the interface.

import { Awareness } from "y-protocols/awareness";
import { bridge } from "./awareness-bridge.js";
import { TextProvider } from "./provider.js";

/** @type {typeof import("./awareness.js").createAwareness} */
export const createAwareness = (cache, name, doc) => bridge(Awareness, cache, name, doc);

/** @type {typeof import("./awareness.js").createProvider} */
export const createProvider = (cache, name, doc) => new TextProvider(cache, name, createAwareness(cache, name, doc));
