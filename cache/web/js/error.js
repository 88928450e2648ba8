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

/**
 * Emits an error that has no caller, and logs it unless a listener prevents that.
 *
 * @param {EventTarget} cache
 * @param {unknown} error
 */
export function report(cache, error) {
  const isUnhandled = cache.dispatchEvent(new CustomEvent("error", { detail: error, cancelable: true }));
  // oxlint-disable-next-line no-console -- there is no listener
  if (isUnhandled) console.error(error);
}
