// Converts between byte strings and text. Keys and values may hold any bytes, and no conversion here loses one.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
/** Characters that are invisible, or that reorder or break the text around them. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/u;
/** A run of printable ASCII, a possible UTF-8 sequence, or any other byte. */
const UNITS = /[ -~]+|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|./gs;
/** @type {Partial<Record<string, string>>} */
const NAMED_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** @type {(base64?: Base64) => Bytes} */
export const fromBase64 = (base64) => atob(base64 ?? "");

/** @type {(bytes: Bytes) => Base64} */
export const toBase64 = (bytes) => btoa(bytes);

/** @type {(text: string) => Bytes} */
export const fromText = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/**
 * Returns undefined if the bytes are not UTF-8.
 * @param {Bytes} bytes
 */
export function toText(bytes) {
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return undefined;
  }
}

/**
 * Returns the text if a text area shows all of it and returns it unchanged. A text area drops carriage returns.
 * @param {Bytes} bytes
 */
export function toEditableText(bytes) {
  const text = toText(bytes);
  return text === undefined || HIDDEN.test(text.replace(/[\n\t]/g, "")) ? undefined : text;
}

/** @param {Bytes} bytes */
export const toHex = (bytes) => Array.from(bytes, (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");

/** @param {string} hex */
export function fromHex(hex) {
  const digits = hex.replace(/\s/g, "");
  if (digits.length % 2 !== 0 || /[^0-9a-f]/i.test(digits)) {
    throw new Error("Hex needs two digits (0-9, a-f) for each byte.");
  }
  return digits.replace(/../g, (pair) => String.fromCharCode(Number.parseInt(pair, 16)));
}

/**
 * Splits bytes into readable text, and escapes for hidden characters and invalid UTF-8.
 * @param {Bytes} bytes
 * @param {boolean} multiline Whether to keep line feeds and tabs.
 */
export function segments(bytes, multiline = false) {
  /** @type {{text: string, escaped: boolean}[]} */
  const parts = [];
  for (const [unit] of bytes.matchAll(UNITS)) {
    const decoded = toText(unit);
    const escaped = decoded === undefined || (HIDDEN.test(decoded) && !(multiline && /[\n\t]/.test(decoded)));
    const text = escaped ? escapeUnit(unit, decoded) : decoded;
    const last = parts.at(-1);
    if (last?.escaped === escaped) last.text += text;
    else parts.push({ text, escaped });
  }
  return parts;
}

/** @type {(unit: Bytes, decoded?: string) => string} */
function escapeUnit(unit, decoded) {
  if (decoded && unit.length > 1) return `\\u{${decoded.codePointAt(0)?.toString(16)}}`;
  return NAMED_ESCAPES[unit] ?? `\\x${toHex(unit).replaceAll(" ", "\\x")}`;
}

/** @param {Bytes} bytes */
export const toEscapedText = (bytes) =>
  segments(bytes)
    .map((part) => part.text)
    .join("");

/**
 * Returns the `key` and `range_end` that select all keys with a prefix.
 * @param {Bytes} prefix
 */
export function prefixRange(prefix) {
  const last = [...prefix].findLastIndex((byte) => byte !== "\xff");
  const end = last < 0 ? "\0" : prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
  return { key: toBase64(prefix || "\0"), range_end: toBase64(end) };
}
