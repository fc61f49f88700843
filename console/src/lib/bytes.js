// Converts between byte strings and text. Keys and values may hold any bytes, and no conversion here loses one.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
/** Characters that are invisible, or that reorder or break the text around them. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/u;
/** After a character outside ASCII, these shape Persian and Indic words, emoji and flags. */
const JOINER = /\p{Join_Control}|[\u{e0020}-\u{e007f}]/u;
/** A run of spaces or of other printable ASCII, a possible UTF-8 sequence, or any other byte. */
const UNITS = / +|[!-~]+|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|./gs;
/** @type {Partial<Record<string, string>>} */
const NAMED_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** @type {(base64?: Base64) => Bytes} */
export const fromBase64 = (base64) => atob(base64 ?? "");

/** @type {(bytes: Bytes) => Base64} */
export const toBase64 = (bytes) => btoa(bytes);

/** @type {(array: Uint8Array) => Bytes} */
export const fromArray = (array) => Array.from(array, (byte) => String.fromCharCode(byte)).join("");

/** @param {Bytes} bytes */
export function toArray(bytes) {
  // `Uint8Array.from` is many times slower, which matters for large values.
  const array = new Uint8Array(bytes.length);
  for (let index = 0; index < bytes.length; index++) array[index] = bytes.charCodeAt(index);
  return array;
}

/** @type {(text: string) => Bytes} */
export const fromText = (text) => fromArray(new TextEncoder().encode(text));

/**
 * Returns undefined if the bytes are not UTF-8.
 * @param {Bytes} bytes
 */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return undefined;
  }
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
 * A `name` must look different from every other name, so the spaces at its ends are escaped too. A `line` is running
 * text, and a `block` also keeps its line feeds and tabs.
 * @typedef {"name" | "line" | "block"} TextKind
 */

/**
 * Splits bytes into readable text, and escapes for hidden characters and invalid UTF-8.
 * @param {Bytes} bytes
 * @param {TextKind} kind
 */
export function segments(bytes, kind = "name") {
  /** @type {(character: string, start: number, end: number) => boolean} */
  const needsEscape = (character, start, end) => {
    if (kind === "name")
      return HIDDEN.test(character) || (/^\s+$/.test(character) && (start === 0 || end === bytes.length));
    if (JOINER.test(character)) return !(bytes.charCodeAt(start - 1) > 0x7f);
    return HIDDEN.test(character) && !(kind === "block" && /[\n\t]/.test(character));
  };

  /** @type {{text: string, escaped: boolean}[]} */
  const parts = [];
  for (const { 0: unit, index } of bytes.matchAll(UNITS)) {
    const decoded = unit < "\x80" ? unit : toText(unit);
    const escaped = decoded === undefined || needsEscape(decoded, index, index + unit.length);
    const text = escaped ? escapeUnit(unit, decoded) : decoded;
    const last = parts.at(-1);
    if (last?.escaped === escaped) last.text += text;
    else parts.push({ text, escaped });
  }
  return parts;
}

/** @type {(unit: Bytes, decoded?: string) => string} */
function escapeUnit(unit, decoded) {
  if (decoded && decoded !== unit) return `\\u{${decoded.codePointAt(0)?.toString(16)}}`;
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
