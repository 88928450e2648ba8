// The globals of `page.html`.

import type * as api from "flexlog-cache";

declare global {
  var flexlog: typeof api;
  var cache: api.Cache;
  /** The code and the names of each `refused` event. */
  var refusals: string[];
  /** The token that the editor's cache is given next. */
  var token: string;
  /** Opens `cache`. */
  var begin: (options: api.Options, isOffline?: boolean) => Promise<void>;
  /** Adds to a counter, and waits for the disk. */
  var count: (name: string, by: number) => Promise<void>;
  var counter: (name: string) => Promise<api.Integer>;
  /** The code and the message of a rejection. */
  var failure: (promise: Promise<unknown>) => Promise<string>;
  /** The values in a store of a disk, after an optional change to each. */
  var stored: (disk: string, store: string, change?: (value: any) => unknown) => Promise<any[]>;
  /** A part of an existing disk that one cache has to itself, as in an earlier release. */
  var separatePart: (disk: string, id: string) => api.Disk;
  var openSockets: () => number;
  /** Values that a test keeps between its steps. */
  var shown: api.Integer;
  var doc: import("yjs").Doc;
  var lost: string;
  var own: api.Presence;
  /** Shows a text in an editor. From `editor.js`. */
  var edit: (name: string) => Promise<void>;
}
