// A reverse proxy that spoils chosen responses of a node.

import { once } from "node:events";
import { type IncomingMessage, type RequestListener, type ServerResponse, createServer, request } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";

import type { Fault } from "../cases/kit.js";

export async function listen(listener: RequestListener) {
  const server = createServer(listener);
  await once(server.listen(0, "127.0.0.1"), "listening");
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    close: () => server.close().closeAllConnections(),
  };
}

export class Proxy {
  /** Each spoils one response, in order. */
  faults: Fault[] = [];
  /** The end of the bodies that have passed. */
  relayed = "";
  /** Browsers repeat a request whose reused connection breaks, which most tests do not want. */
  keepsAlive = false;
  readonly #target: string;

  constructor(target: string) {
    this.#target = target;
  }

  readonly listener: RequestListener = (incoming, response) => {
    this.#relay(incoming, response).catch(() => response.destroy());
  };

  async #relay(incoming: IncomingMessage, response: ServerResponse): Promise<void> {
    const { method, url, headers } = incoming;
    const body = await buffer(incoming);
    const fault = method === "OPTIONS" ? undefined : this.faults[0];
    const connection = this.keepsAlive ? "keep-alive" : "close";
    const reply = ({ status, headers: own, text }: Fault) => {
      const cors = { "access-control-allow-origin": "*", "access-control-expose-headers": "*" };
      response.writeHead(status!, { ...own, ...cors, connection }).end(text);
    };
    if (fault?.kind === "refuse") return reply(this.faults.shift()!);

    const outgoing = request(this.#target + url, { method, headers, agent: false }).end(body);
    response.on("close", () => outgoing.destroy());
    const [answer] = (await once(outgoing, "response")) as [IncomingMessage];
    // From here on the loop below sees a broken connection.
    outgoing.on("error", () => {});
    if (fault?.kind === "replace") return reply(this.faults.shift()!);
    if (fault?.kind === "lose") {
      this.faults.shift();
      response.destroy();
      return;
    }
    response.writeHead(answer.statusCode!, { ...answer.headers, connection }).flushHeaders();
    for await (const chunk of answer as AsyncIterable<Buffer>) {
      const [next] = this.faults;
      const cut = next?.kind === "cut" ? chunk.indexOf(next.text!) : -1;
      if (cut >= 0) {
        this.faults.shift();
        response.write(chunk.subarray(0, cut + 1), () => response.socket?.end());
        return;
      }
      response.write(chunk);
      this.relayed = (this.relayed + chunk.toString()).slice(-10_000);
    }
    response.end();
  }
}
