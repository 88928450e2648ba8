// The runtimes whose `fetch` needs special care.

const scope = globalThis as { navigator?: { userAgent?: string }; isSecureContext?: boolean };

export const IS_WORKERD = scope.navigator?.userAgent === "Cloudflare-Workers";
/** A page, or one of its workers. */
export const IS_BROWSER = !IS_WORKERD && scope.isSecureContext !== undefined;
