// The directories above a key.

import { breadcrumbs } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { link } from "../../lib/router.js";

export const DEFAULT_SEPARATOR = "/";
const MAX_STEPS = 12;

/**
 * Returns the prefixes of `key` that end with the separator, shortest first.
 * @type {(key: Bytes, separator?: Bytes) => Bytes[]}
 */
export function directoriesOf(key, separator = DEFAULT_SEPARATOR) {
  const names = separator ? key.split(separator, MAX_STEPS + 1).slice(0, -1) : [];
  return names.map((_, index) => names.slice(0, index + 1).join(separator) + separator);
}

/** @type {(prefixes: Bytes[], separator?: Bytes) => Content} */
export const keyBreadcrumbs = (prefixes, separator) =>
  breadcrumbs([
    { label: "All keys", href: link("keys", { separator }) },
    ...prefixes.map((prefix, index) => ({
      label: showBytes(prefix.slice(prefixes[index - 1]?.length)),
      href: link("keys", { prefix, separator }),
    })),
  ]);
