// Conversions between bytes, text and JSON that never round an integer.

/** A JSON value. An integer beyond ±(2^53 - 1) is a `bigint`. */
export type Json = null | boolean | number | bigint | string | Json[] | { [name: string]: Json };

/** Matches a JSON string or number. Strings are matched so that digits within them are skipped. */
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
/** Stays far below the limit on the number of function arguments. */
const BASE64_STEP_BYTES = 8192;

export const encodeText = (text: string): Uint8Array => new TextEncoder().encode(text);
export const decodeText = (bytes: Uint8Array): string =>
  new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);

export function toBase64(bytes: Uint8Array): string {
  let binary = "";
  for (let start = 0; start < bytes.length; start += BASE64_STEP_BYTES) {
    binary += String.fromCharCode(...bytes.subarray(start, start + BASE64_STEP_BYTES));
  }
  return btoa(binary);
}

export const fromBase64 = (text: string): Uint8Array =>
  Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

export function concatenate(chunks: readonly Uint8Array[]): Uint8Array {
  const length = chunks.reduce((sum, chunk) => sum + chunk.length, 0);
  const bytes = new Uint8Array(length);
  let offset = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, offset);
    offset += chunk.length;
  }
  return bytes;
}

/**
 * Compares names in the order of their UTF-8 bytes, which differs from JavaScript's UTF-16 order.
 */
export function compareNames(left: string, right: string): number {
  let index = 0;
  while (index < left.length && left[index] === right[index]) index++;
  return (left.codePointAt(index) ?? -1) - (right.codePointAt(index) ?? -1);
}

/** Parses JSON, and returns a `bigint` for each integer that a `number` could round. */
export function parseJson(text: string): any {
  const rounded = JSON.parse(text);
  if (!/\d{16}/.test(text)) return rounded;
  const quoted = text.replace(STRING_OR_NUMBER, (token) => {
    const isLargeInteger = /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLargeInteger ? `"${token}"` : token;
  });
  return restoreIntegers(rounded, JSON.parse(quoted));
}

/** Replaces each number in `rounded` for which `quoted` has a string at the same position. */
function restoreIntegers(rounded: any, quoted: any): any {
  if (typeof rounded === "number" && typeof quoted === "string") return BigInt(quoted);
  if (typeof rounded !== "object" || rounded === null) return rounded;
  for (const name of Object.keys(rounded)) {
    rounded[name] = restoreIntegers(rounded[name], quoted[name]);
  }
  return rounded;
}

/**
 * Like `JSON.stringify`, but accepts a `bigint` or a `Map`. Throws a `TypeError` for values that
 * `JSON.stringify` would replace with `null`, such as `NaN`.
 */
export function stringifyJson(input: any): string {
  const isConvertible = typeof input === "object" && typeof input?.toJSON === "function";
  const value = isConvertible ? input.toJSON() : input;
  if (typeof value === "bigint") return value.toString();
  if (Array.isArray(value)) return `[${Array.from(value, stringifyJson).join(",")}]`;
  if (typeof value === "object" && value !== null) {
    const entries = value instanceof Map ? [...value] : Object.entries(value);
    const fields = entries
      .filter(([, field]) => field !== undefined)
      .map(([name, field]) => `${JSON.stringify(String(name))}:${stringifyJson(field)}`);
    return `{${fields.join(",")}}`;
  }
  const text: string | undefined = JSON.stringify(value);
  if (text === undefined || (text === "null" && value !== null)) {
    throw new TypeError(`${String(value)} cannot be stored, because JSON has no such value`);
  }
  return text;
}
