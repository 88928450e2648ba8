// The caller's token: from an option, from a file that may be rotated, or from the environment.

import { checkText } from "./input.js";
import { messageOf } from "./shared/causes.js";
import { builtinModule, environmentVariable } from "./shared/environment.js";

/** Returns the current token, or "" for none. It is called before each attempt. */
export type TokenSource = () => string | Promise<string>;

interface Files {
  readFileSync(path: string): Uint8Array;
}

interface Paths {
  resolve(path: string): string;
}

function validated(token: string): string {
  const trimmed = checkText(token, "the token").trim();
  if (/^[!-~]*$/.test(trimmed)) return trimmed;
  throw new TypeError("the token has spaces or non-ASCII characters: pass it as `flexlog token create` printed it");
}

/** Tells UTF-16 by its byte order mark, or by the zero byte of its first character. */
function encodingOf([first, second]: Uint8Array): string {
  if (first === 0xfe || first === 0) return "utf-16be";
  return first === 0xff || second === 0 ? "utf-16le" : "utf-8";
}

function readToken(files: Files, path: string): string {
  try {
    const bytes = files.readFileSync(path);
    const lines = new TextDecoder(encodingOf(bytes)).decode(bytes).split(/[\r\n]/);
    const values = lines.filter((line) => /^\s*[^\s#]/.test(line));
    if (values.length > 1) throw new Error(`it has ${values.length} lines with a value`);
    return validated(values[0] ?? "");
  } catch (cause) {
    const step = "Set FLEXLOG_TOKEN_FILE to a file with one token, and start comments with #";
    throw new TypeError(`cannot use the token file ${path}: ${messageOf(cause)}. ${step}`, { cause });
  }
}

function fileSource(file: string, warn: (message: string) => void): TokenSource {
  const files = builtinModule("node:fs") as Files | undefined;
  if (files === undefined) {
    throw new TypeError("FLEXLOG_TOKEN_FILE is set, but this runtime cannot read files: pass the option 'token'");
  }
  // Symbolic links stay unresolved: Kubernetes rotates a secret by replacing one.
  const path = (builtinModule("node:path") as Paths).resolve(file);
  let token = readToken(files, path);
  let hasWarned = false;
  return () => {
    // During a rotation the file may be missing, empty or incomplete.
    try {
      token = readToken(files, path) || token;
      hasWarned = false;
    } catch (error) {
      if (!hasWarned) warn(`the previous token stays in use: ${(error as Error).message}`);
      hasWarned = true;
    }
    return token;
  };
}

export function tokenSource(option: string | TokenSource | undefined, warn: (message: string) => void): TokenSource {
  if (typeof option === "function") return async () => validated(await option());
  const file = option === undefined && environmentVariable("FLEXLOG_TOKEN_FILE");
  if (file) return fileSource(file, warn);
  const token = validated(option === undefined ? (environmentVariable("FLEXLOG_TOKEN") ?? "") : option);
  return () => token;
}
