// The package's only error class. The WebAssembly module also creates instances of it.

/** @import { ErrorCode, RefusedWrite } from "./api.js" */

export class CacheError extends Error {
  /** @type {RefusedWrite[] | undefined} */
  writes;

  /**
   * @param {ErrorCode} code
   * @param {string} message
   * @param {{ cause?: unknown }} [options]
   */
  constructor(code, message, options) {
    super(message, options);
    this.name = "CacheError";
    /** @readonly */
    this.code = code;
  }
}

/** @param {string} message */
export const invalid = (message) => new CacheError("invalid", message);

export const closed = () => new CacheError("closed", "the cache is closed: open it again");

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message || error.name : String(error));
