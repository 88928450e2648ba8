// Runs the sync server of Yjs, Automerge or Loro: `latency-server.js PEER FOLDER` prints `ready URL`.

import { once } from "node:events";
import net from "node:net";
import { WebSocketServer } from "ws";

const [peer, folder] = process.argv.slice(2);
const host = "127.0.0.1";

// Loro's server does not report the port that it bound.
const probe = net.createServer().listen(0, host);
await once(probe, "listening");
const { port } = /** @type {net.AddressInfo} */ (probe.address());
await once(probe.close(), "close");

if (peer === "loro") {
  const { SimpleServer } = await import("loro-websocket/server");
  await new SimpleServer({ port, host }).start();
} else {
  const server = new WebSocketServer({ port, host });
  await once(server, "listening");
  if (peer === "yjs") {
    const { setupWSConnection } = await import("@y/websocket-server/utils");
    server.on("connection", setupWSConnection);
  } else {
    const { Repo } = await import("@automerge/automerge-repo");
    const { WebSocketServerAdapter } = await import("@automerge/automerge-repo-network-websocket");
    const { NodeFSStorageAdapter } = await import("@automerge/automerge-repo-storage-nodefs");
    const network = [new WebSocketServerAdapter(/** @type {any} */ (server))];
    void new Repo({ network, storage: new NodeFSStorageAdapter(folder), sharePolicy: async () => false });
  }
}
process.stdout.write(`ready ws://${host}:${port}\n`);
