// Conversions between values and display text.

export const number = (value) => value?.toLocaleString("en", { maximumFractionDigits: 1 }) ?? "–";
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const words = (name) => name[0].toUpperCase() + name.slice(1).replaceAll("_", " ");
export const prettyJson = (value) => JSON.stringify(value, null, 2);
export const truncate = (text, max) => (text.length > max ? `${text.slice(0, max)}…` : text);

export function bytes(value) {
  if (value == null) return "–";
  const power = Math.floor(Math.log2(Math.max(value, 1)) / 10);
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

export function duration(ms) {
  if (ms == null) return "–";
  const units = { d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000 };
  const [unit, size] = Object.entries(units).find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${number(ms >= 10 * size ? Math.round(ms / size) : ms / size)} ${unit}`;
}

/** Formats a time in UTC, as the logs and the CLI do. */
export const time = (value) =>
  value ? `${new Date(value).toISOString().slice(0, 19).replace("T", " ")} UTC` : "–";

export const fromBase64 = (text) => Uint8Array.from(atob(text), (byte) => byte.charCodeAt(0));
export const toBase64 = (data) =>
  btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));

/** Decodes UTF-8, or returns null for binary data. A prefix may end within a character. */
export function asText(data, { isPrefix = false } = {}) {
  try {
    const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
    return data.includes(0) ? null : decoder.decode(data, { stream: isPrefix });
  } catch {
    return null;
  }
}

/** Returns data as text, or as a hexadecimal dump of its first bytes. */
export function describeData(data, options) {
  const hex = (byte, index) => byte.toString(16).padStart(2, "0") + (index % 8 === 7 ? "\n" : " ");
  const dump = () => Array.from(data.slice(0, 128), hex).join("") + (data.length > 128 ? "…" : "");
  return asText(data, options) ?? `Binary data\n${dump()}`;
}

/** Escapes control characters and bidirectional overrides, which could disguise a name. */
export const visible = (name) =>
  name.replace(
    /[\p{Cc}\p{Bidi_Control}]/gu,
    (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
