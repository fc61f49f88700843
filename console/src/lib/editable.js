// Converts between a value and the contents of a text area, which turns every line end into a line feed.

import { diffArrays } from "../vendor/diff/array.js";
import { fromHex, fromText, toHex, toText } from "./bytes.js";

/**
 * @typedef {object} Editable
 * @property {string} format "Text", "Hex", or "File" for a value that is too large for a text area.
 * @property {string} text The contents of the text area.
 * @property {string} lineEnds A name in `LINE_ENDS`, or "Mixed" to keep the end of each line of `source`.
 * @property {string} source The text before editing, with its line ends. For a "File", the value.
 * @property {boolean} hasBom
 */

/** @type {Record<string, string>} */
export const LINE_ENDS = { LF: "\n", CRLF: "\r\n", CR: "\r" };
const LINE_END = /\r\n?|\n/g;
const BOM = "\ufeff";
const CONTROL = /(?![\t\n\r])\p{Cc}/u;
const MAX_EDITS = 1000;
/** A browser takes seconds to lay out a much longer text area, and lags at each keystroke. */
const MAX_TEXT_LENGTH = 128 << 10;
const MAX_TEXT_LINES = 5000;

/** @param {string} text */
export const isTooLargeToEdit = (text) =>
  text.length > MAX_TEXT_LENGTH || (text.match(LINE_END)?.length ?? 0) > MAX_TEXT_LINES;

/**
 * Without a `format`, values with control characters open as hex. Invalid UTF-8 always does.
 * @type {(value: Bytes, format?: string) => Editable}
 */
export function toEditable(value, format) {
  const decoded = toText(value);
  const isHex = decoded === undefined || format === "Hex" || (!format && CONTROL.test(decoded));
  if (isHex ? 3 * value.length > MAX_TEXT_LENGTH : isTooLargeToEdit(decoded))
    return { format: "File", text: "", lineEnds: "LF", source: value, hasBom: false };
  if (isHex) return { format: "Hex", text: toHex(value), lineEnds: "LF", source: "", hasBom: false };

  const hasBom = decoded.startsWith(BOM);
  const source = hasBom ? decoded.slice(1) : decoded;
  return {
    format: "Text",
    text: source.replace(LINE_END, "\n"),
    lineEnds: lineEndsOf(source),
    source,
    hasBom,
  };
}

/** @param {string} source */
export function lineEndsOf(source) {
  const ends = new Set(source.match(LINE_END));
  return ends.size > 1 ? "Mixed" : (Object.keys(LINE_ENDS).find((name) => ends.has(LINE_ENDS[name])) ?? "LF");
}

/** @param {Editable} editable */
export function fromEditable({ format, text, lineEnds, source, hasBom }) {
  if (format === "File") return source;
  if (format === "Hex") return fromHex(text);
  const restored = lineEnds === "Mixed" ? restoreLineEnds(text, source) : text.replaceAll("\n", LINE_ENDS[lineEnds]);
  return fromText(hasBom ? BOM + restored : restored);
}

/**
 * Gives each line the end that it had in `source`. A new line ends like the one before it.
 * @type {(text: string, source: string) => string}
 */
function restoreLineEnds(text, source) {
  const oldEnds = [...(source.match(LINE_END) ?? [])];
  const lines = text.split("\n");
  const runs = diffArrays(source.split(LINE_END), lines, { maxEditLength: MAX_EDITS }) ?? [
    { value: lines, added: false, removed: false },
  ];

  let end = oldEnds[0];
  /** @type {string[]} */
  let replacedEnds = [];
  const parts = [];
  for (const { value, added, removed } of runs) {
    const ends = added ? replacedEnds : oldEnds.splice(0, value.length);
    replacedEnds = removed ? ends : [];
    if (removed) continue;
    for (const [index, line] of value.entries()) {
      // A line feed right after a carriage return would join it, and the empty line would be lost.
      const wouldJoin = parts.length > 0 && end === "\r" && line === "" && ends[index] === "\n";
      if (!wouldJoin) end = ends[index] ?? end;
      parts.push(line, end);
    }
  }
  return parts.slice(0, -1).join("");
}

/**
 * Returns the code points that a text area does not show, such as "U+200B".
 * @param {string} text
 */
export const invisibleCharacters = (text) =>
  [...new Set(text.match(/(?![\t\n])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu))].map(
    (character) => `U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}`,
  );

/**
 * Whether text starts like JSON, and not like an INI section or a template.
 * @param {string} text
 */
export const startsLikeJson = (text) => /^\s*(\{(?![{%#])|\[\s*([{"\]]|-?[\d.]+\s*,))/.test(text);

/** @param {string} text */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return undefined;
  } catch (error) {
    return /** @type {SyntaxError} */ (error).message;
  }
}
