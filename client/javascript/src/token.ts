// The caller's token: from an option, from a file that may be rotated, or from the environment.

import { checkText } from "./input.js";
import { messageOf } from "./shared/causes.js";
import { builtinModule, environmentVariable } from "./shared/environment.js";

/** Returns the current token, or "" for none. It is called before each attempt. */
export type TokenSource = () => string | Promise<string>;

interface Files {
  existsSync(path: string): boolean;
  readFileSync(path: string): Uint8Array;
}

interface Paths {
  resolve(path: string): string;
}

/** By byte order mark. Windows PowerShell writes UTF-16. */
const ENCODINGS = new Map([
  ["fffe", "utf-16le"],
  ["feff", "utf-16be"],
]);

const MIN_SECRET_LENGTH = 16;
const FILE_ENDING = /[./](crt|json|key|pem|secret|token|txt)$/;

/** Whether an absolute path has a missing part that may be the token itself, which no message may show. */
function mayBeToken(files: Files, path: string): boolean {
  let existing = path;
  while (existing !== "" && !files.existsSync(existing)) existing = existing.replace(/[/\\]?[^/\\]*$/, "");
  return path.length - existing.length > MIN_SECRET_LENGTH && !FILE_ENDING.test(path);
}

function validated(token: string): string {
  const trimmed = checkText(token, "the token").trim();
  if (/^[!-~]*$/.test(trimmed)) return trimmed;
  throw new TypeError("the token has spaces or non-ASCII characters: pass it as `flexlog token create` printed it");
}

function readToken(files: Files, path: string): string {
  try {
    const bytes = files.readFileSync(path);
    const text = new TextDecoder(ENCODINGS.get(bytes.subarray(0, 2).toHex()) ?? "utf-8").decode(bytes);
    if (text.includes("\0")) throw new Error("it is neither UTF-8 nor UTF-16 with a byte order mark");
    const lines = text.split(/[\r\n]/);
    const values = lines.filter((line) => /^\s*[^\s#]/.test(line));
    if (values.length > 1) throw new Error(`it has ${values.length} lines with a value`);
    return validated(values[0] ?? "");
  } catch (cause) {
    if (mayBeToken(files, path)) {
      // oxlint-disable-next-line preserve-caught-error -- the cause quotes the token
      throw new TypeError("FLEXLOG_TOKEN_FILE names no file: correct it, or give the token itself as FLEXLOG_TOKEN");
    }
    const step = "Set FLEXLOG_TOKEN_FILE to a UTF-8 file with one token, and start comments with #";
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
  if (!token) throw new TypeError(`${path} is empty: write a token into it, or unset FLEXLOG_TOKEN_FILE`);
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

/** A blank variable may stand for a secret that failed to arrive. */
function environmentSource(warn: (message: string) => void): TokenSource {
  const [file, text] = [environmentVariable("FLEXLOG_TOKEN_FILE"), environmentVariable("FLEXLOG_TOKEN")];
  if (file?.trim()) return fileSource(file, warn);
  const token = validated(text ?? "");
  if (!token && (file ?? text) !== undefined) {
    const name = file === undefined ? "FLEXLOG_TOKEN" : "FLEXLOG_TOKEN_FILE";
    throw new TypeError(`${name} is blank: give it a value, or unset the variable for an anonymous client`);
  }
  return () => token;
}

export function tokenSource(option: string | TokenSource | undefined, warn: (message: string) => void): TokenSource {
  if (typeof option === "function") return async () => validated(await option());
  if (option === undefined) return environmentSource(warn);
  const token = validated(option);
  return () => token;
}
