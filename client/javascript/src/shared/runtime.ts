// The runtimes whose `fetch` needs special care.

const scope = globalThis as { navigator?: { userAgent?: string }; isSecureContext?: boolean };

/** With an old compatibility date it has no `navigator`. */
export const IS_WORKERD = scope.navigator
  ? scope.navigator.userAgent === "Cloudflare-Workers"
  : "WebSocketPair" in scope;
/** A page, or one of its workers. */
export const IS_BROWSER = !IS_WORKERD && scope.isSecureContext !== undefined;
