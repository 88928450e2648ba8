// The WebSockets of one core, by connection number. Events from a socket that the core has closed are ignored.

import { messageOf } from "./error.js";

/**
 * @typedef {object} Network
 * @property {readonly string[]} sites
 * @property {() => string | Promise<string>} token
 * @property {typeof WebSocket} WebSocket
 *
 * @typedef {object} Receiver Never called from within a method of `Sockets`.
 * @property {(connection: number) => void} awaitsToken
 * @property {(connection: number, token: string) => void} opened
 * @property {(connection: number, frame: Uint8Array) => void} frame
 * @property {(connection: number, reason: string) => void} closed
 */

/** A site closes a socket that sends no token for 10 s, so a new one is opened if the token takes longer than this. */
const SLOW_TOKEN_MS = 3000;
/** The close code that asks the site to keep the cache's presences for its next connection. */
const RECONNECTING = 4000;
const CONNECTION_FAILED = "the connection has failed: check the address, and that the site is up";

/** The claims that differ between two tokens with the same user and rights. */
const VOLATILE_CLAIMS = ["exp", "iat", "nbf", "jti"];

/**
 * Returns a string that is equal for tokens that a site treats alike.
 *
 * @param {string} token
 */
export function identityOf(token) {
  try {
    const payload = Uint8Array.fromBase64(token.split(".")[1] ?? "", { alphabet: "base64url" });
    const claims = JSON.parse(new TextDecoder().decode(payload));
    return JSON.stringify(Object.entries(claims).filter(([claim]) => !VOLATILE_CLAIMS.includes(claim)));
  } catch {
    return token;
  }
}

export class Sockets {
  /** @type {string | undefined} The identity of the last token. */
  identity;
  /** Whether the last connection that ended had reached its site, so that the token may be the cause. */
  wasRejected = false;
  /** @type {Set<number>} */
  #reached = new Set();
  /** While this is set, every connection attempt fails. */
  isOff = false;
  #network;
  #receiver;
  /** @type {Map<number, WebSocket | undefined>} */
  #sockets = new Map();

  /**
   * @param {Network} network
   * @param {Receiver} receiver
   */
  constructor(network, receiver) {
    this.#network = network;
    this.#receiver = receiver;
  }

  /**
   * @param {number} connection
   * @param {number} site
   */
  dial(connection, site) {
    this.#sockets.set(connection, undefined);
    Promise.resolve()
      .then(() => this.#connect(connection, site))
      .catch((error) => this.#fail(connection, messageOf(error)));
  }

  /**
   * @param {number} connection
   * @param {number} site
   */
  async #connect(connection, site) {
    if (!this.#sockets.has(connection)) return;
    if (this.isOff) return this.#fail(connection, "disconnect() was called: call connect()");
    let socket = await this.#open(connection, site);
    if (!this.#sockets.has(connection)) return;
    // The token is requested only now, so that a site outage puts no load on the token's issuer.
    this.#receiver.awaitsToken(connection);
    this.#reached.add(connection);
    const requestedAt = performance.now();
    const token = await this.#fetchToken();
    if (!this.#sockets.has(connection)) return;
    if (performance.now() - requestedAt > SLOW_TOKEN_MS) {
      socket.close();
      socket = await this.#open(connection, site);
      if (!this.#sockets.has(connection)) return;
    }
    if (socket.readyState !== socket.OPEN) return this.#fail(connection, CONNECTION_FAILED);
    socket.addEventListener("message", ({ data }) => {
      // A text message becomes an empty frame, which the core reports as a protocol mismatch.
      const frame = new Uint8Array(typeof data === "string" ? 0 : data);
      if (this.#sockets.has(connection)) this.#receiver.frame(connection, frame);
    });
    for (const type of ["error", "close"]) {
      socket.addEventListener(type, () => this.#fail(connection, CONNECTION_FAILED));
    }
    this.identity = identityOf(token);
    this.#receiver.opened(connection, token);
  }

  /**
   * @param {number} connection
   * @param {number} site
   * @returns {Promise<WebSocket>}
   */
  #open(connection, site) {
    const socket = new this.#network.WebSocket(this.#network.sites[site] ?? "");
    this.#sockets.set(connection, socket);
    socket.binaryType = "arraybuffer";
    return new Promise((resolve, reject) => {
      socket.addEventListener("open", () => resolve(socket));
      for (const type of ["error", "close"]) socket.addEventListener(type, () => reject(new Error(CONNECTION_FAILED)));
    });
  }

  async #fetchToken() {
    try {
      const token = await this.#network.token();
      if (typeof token !== "string") throw new TypeError("it did not return a string");
      return token.trim();
    } catch (cause) {
      throw new Error(`the token function failed: ${messageOf(cause)}`, { cause });
    }
  }

  /**
   * @param {number} connection
   * @param {string} reason
   */
  #fail(connection, reason) {
    if (!this.#sockets.has(connection)) return;
    this.close(connection);
    this.#receiver.closed(connection, reason);
  }

  /**
   * @param {number} connection
   * @param {Uint8Array<ArrayBuffer>} frame
   */
  send(connection, frame) {
    const socket = this.#sockets.get(connection);
    if (socket && socket.readyState === socket.OPEN) socket.send(frame);
  }

  /** @param {number} connection */
  close(connection, willReconnect = false) {
    const socket = this.#sockets.get(connection);
    if (this.#sockets.delete(connection)) this.wasRejected = this.#reached.delete(connection);
    socket?.close(willReconnect && !this.isOff ? RECONNECTING : undefined);
  }

  closeAll() {
    for (const connection of this.#sockets.keys()) this.close(connection);
  }
}
