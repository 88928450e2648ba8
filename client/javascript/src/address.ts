// The addresses of nodes, and redirects between them.

import { toBytes } from "./bytes.js";
import { checkText, listOf } from "./input.js";
import type { ApiRequest } from "./request.js";
import { environmentVariable } from "./shared/environment.js";
import { type Reply, parseAddress, withoutTrailingSlash } from "./shared/http.js";

const DEFAULT_URL = "http://127.0.0.1:8480";

export interface Address {
  /** With any path prefix, and without credentials. */
  url: string;
  /** The `Authorization` header for the URL's credentials, which `fetch` refuses in the URL itself. */
  basic: string | undefined;
}

function parse(text: string): Address | undefined {
  // Without a scheme, the first segment of a path would be taken for the host.
  if (/^[./\\]/.test(text)) return undefined;
  try {
    const url = parseAddress(text);
    if (!["http:", "https:"].includes(url.protocol) || /[?#]/.test(url.href)) return undefined;
    const credentials = decodeURIComponent(`${url.username}:${url.password}`);
    url.username = "";
    url.password = "";
    const basic = credentials === ":" ? undefined : `Basic ${toBytes(credentials, "a password").toBase64()}`;
    return { url: withoutTrailingSlash(url), basic };
  } catch {
    return undefined;
  }
}

export function parseAddresses(urls: string | readonly string[] | undefined): Address[] {
  urls ??= environmentVariable("FLEXLOG_URL") || DEFAULT_URL;
  const texts = typeof urls === "string" ? urls.split(",") : listOf(urls, "the option 'url', if it is not a string,");
  if (texts.length === 0) throw new TypeError("the option 'url' is an empty list: pass the address of a node");
  return texts.map((text) => {
    const address = parse(checkText(text, "the address of a node").trim());
    if (address !== undefined) return address;
    const redacted = text.replace(/^(\s*\w+:\/\/)?.*@/s, "$1");
    throw new TypeError(`'${redacted}' is not the address of a node: write it in full, such as "${DEFAULT_URL}"`);
  });
}

/** Where to repeat a request, if the reply redirects to the same API path and that is safe to follow. */
export function redirect(from: Address, request: ApiRequest, reply: Reply, hasSecret: boolean): Address | undefined {
  // After a write, 302 and 303 can mean that it was executed.
  const statuses = request.method === "GET" ? [301, 302, 303, 307, 308] : [301, 307, 308];
  const location = reply.headers.get("location");
  if (!statuses.includes(reply.status) || location === null) return undefined;
  const source = new URL(from.url + request.path);
  if (!URL.canParse(location, source)) return undefined;
  const target = new URL(location, source);
  if (!target.pathname.endsWith(request.path) || ![source.protocol, "https:"].includes(target.protocol))
    return undefined;
  const isUpgrade = target.protocol !== source.protocol && target.hostname === source.hostname;
  if (hasSecret && target.origin !== source.origin && !isUpgrade) return undefined;
  return { url: target.origin + target.pathname.slice(0, -request.path.length), basic: from.basic };
}
