// `latency-client.js PEER writer|reader URL ARGUMENT` first sends its parent the reader's ARGUMENT: a token or a
// document's URL. On each request the writer then puts the time under one of 100 keys, and the reader reports the age
// of each value that arrives.

import { WebSocket } from "ws";
import { now } from "./numbers.js";

/** @import { Peer } from "./main.js" */

const [peer, role, url = "", argument = ""] = process.argv.slice(2);

/** @param {unknown} time */
function reportAge(time) {
  if (role === "reader" && typeof time === "number") process.send?.(now() - time);
}

/** @type {Record<Peer, () => Promise<{ set: (key: string, time: number) => unknown, forReader?: string }>>} */
const clients = {
  async flexlog() {
    const { open } = await import("flexlog-cache");
    const cache = await open({ sites: [url], token: argument, WebSocket });
    await cache.hold("list/");
    cache.on("list/", (view, names) => names.forEach((name) => reportAge(view.register(name))));
    return { set: (key, time) => cache.transact((tx) => tx.register(`list/${key}`).put(time)), forReader: argument };
  },

  async yjs() {
    const Y = await import("yjs");
    const { WebsocketProvider } = await import("y-websocket");
    const doc = new Y.Doc();
    const map = doc.getMap("m");
    const options = { WebSocketPolyfill: /** @type {any} */ (WebSocket), disableBc: true };
    const provider = new WebsocketProvider(url, "room", doc, options);
    await new Promise((resolve) => provider.once("sync", resolve));
    map.observe((event) => event.keysChanged.forEach((key) => reportAge(map.get(key))));
    return { set: (key, time) => map.set(key, time) };
  },

  async automerge() {
    const { isValidAutomergeUrl, Repo } = await import("@automerge/automerge-repo");
    const { WebSocketClientAdapter } = await import("@automerge/automerge-repo-network-websocket");
    const repo = new Repo({ network: [new WebSocketClientAdapter(url)] });
    await repo.networkSubsystem.whenReady();
    /** @type {import("@automerge/automerge-repo").DocHandle<Record<string, number>>} */
    const handle = isValidAutomergeUrl(argument) ? await repo.find(argument) : repo.create({});
    handle.on("change", ({ patches, doc }) => patches.forEach((patch) => reportAge(doc[String(patch.path[0])])));
    return { set: (key, time) => handle.change((doc) => void (doc[key] = time)), forReader: handle.url };
  },

  async loro() {
    Object.assign(globalThis, { WebSocket });
    const { LoroWebsocketClient } = await import("loro-websocket");
    const { LoroAdaptor } = await import("loro-adaptors/loro");
    const client = new LoroWebsocketClient({ url });
    const adaptor = new LoroAdaptor();
    await client.waitConnected();
    await (await client.join({ roomId: "room", crdtAdaptor: adaptor })).waitForReachingServerVersion();
    const doc = adaptor.getDoc();
    const map = doc.getMap("m");
    doc.subscribe(({ events }) => {
      for (const { diff } of events) if (diff.type === "map") Object.values(diff.updated).forEach(reportAge);
    });
    return { set: (key, time) => (map.set(key, time), doc.commit()) };
  },
};

const { set, forReader = "" } = await clients[/** @type {Peer} */ (peer)]();
let edits = 0;
process.on("message", () => set(`k${edits++ % 100}`, now()));
process.send?.(forReader);
