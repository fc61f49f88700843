// Formats numbers, times and JSON for display.

import { toText } from "./bytes.js";

/** @typedef {Int64 | number | undefined} Amount */

const integers = new Intl.NumberFormat("en");
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const MAX_JSON_INDENT = 20;

/** @param {Amount} amount */
export const count = (amount) => integers.format(BigInt(amount ?? 0));

/** @type {(amount: Amount, noun: string) => string} */
export const plural = (amount, noun) => `${count(amount)} ${noun}${Number(amount) === 1 ? "" : "s"}`;

/** @param {number} value */
export const decimal = (value) => rounded.format(Math.round(value * 100) / 100);

/** @param {Amount} amount */
export function size(amount) {
  const bytes = Number(amount ?? 0);
  const exponent = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${decimal(bytes / 1000 ** exponent)} ${["B", "kB", "MB", "GB", "TB"][exponent]}`;
}

/** @param {Amount} milliseconds */
export function duration(milliseconds) {
  if (milliseconds === undefined) return "unknown";
  const seconds = Math.max(0, Math.round(Number(milliseconds) / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${count(Math.floor(seconds / 86_400))} days`;
}

/** @param {number} unixMs */
export const clockTime = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

/** @param {Int64} unixMs */
export const dateTime = (unixMs) =>
  new Date(Number(unixMs)).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/**
 * Formats a member or lease ID as the command-line tools do.
 * @param {Int64} id
 */
export const hexId = (id) => BigInt(id).toString(16);

/** @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Indents a JSON object or array, or returns undefined for other values. It changes only white space, because parsing
 * and printing would round large numbers and drop repeated names.
 * @param {Bytes} value
 */
export function indentJson(value) {
  const bytes = value.replace(/^\xef\xbb\xbf/, "");
  try {
    if (typeof JSON.parse(toText(bytes) ?? "") !== "object") return undefined;
  } catch {
    return undefined;
  }
  let depth = 0;
  const newline = (/** @type {number} */ change) => {
    depth += change;
    return `\n${"  ".repeat(Math.min(depth, MAX_JSON_INDENT))}`;
  };
  return bytes.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    return token === ":" ? ": " : token.trim();
  });
}
