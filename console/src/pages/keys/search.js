// Searches the names of the keys under a prefix.

import { withFields } from "../../components/form.js";
import { icon } from "../../components/icon.js";
import { emptyState } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { fromText, toText } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { navigate } from "../../lib/router.js";
import { useLayoutEffect, useRef } from "../../vendor/hooks.js";
import { DEFAULT_SEPARATOR } from "./path.js";

/** @param {Bytes} bytes */
const asciiLowerCase = (bytes) => bytes.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());

/**
 * A match may begin in the prefix, as a key's full name does. It must reach the end of the prefix.
 * @type {(key: Bytes, prefix: Bytes, search: Bytes) => boolean}
 */
export const matchesSearch = (key, prefix, search) =>
  asciiLowerCase(key).includes(asciiLowerCase(search), prefix.length - search.length);

/**
 * Returns the part of `search` that every match has after the prefix, which is where the member looks.
 * @type {(prefix: Bytes, search: Bytes) => Bytes}
 */
export function searchAfterPrefix(prefix, search) {
  let overlap = Math.min(prefix.length, search.length);
  while (!asciiLowerCase(prefix).endsWith(asciiLowerCase(search.slice(0, overlap)))) overlap--;
  return search.slice(overlap);
}

/**
 * Pasted text often has a space at an end. Without it, a search finds the same names and more.
 * @param {string} typed
 */
export const searchText = (typed) => fromText(typed.trim() || typed) || undefined;

/** @param {Bytes} next */
export const noMatchSoFar = (next) =>
  emptyState("search", "No match so far", html`The next page continues the search at ${showBytes(next)}.`);

/** @param {{params: Params, reload: () => void}} props */
export function SearchBar({ params: { prefix, view, search = "", separator = DEFAULT_SEPARATOR }, reload }) {
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  useLayoutEffect(() => {
    /** @param {KeyboardEvent} event */
    const focusOnSlash = (event) => {
      if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
      event.preventDefault();
      input.current?.select();
    };
    addEventListener("keydown", focusOnSlash);
    return () => removeEventListener("keydown", focusOnSlash);
  }, []);
  const submit = withFields((fields) =>
    navigate("keys", {
      prefix,
      view,
      search: searchText(fields.search),
      separator: fields.separator === DEFAULT_SEPARATOR ? undefined : fromText(fields.separator),
    }),
  );
  return html`
    <form class="toolbar" role="search" onSubmit=${submit}>
      <div class="search">
        ${icon("search")}
        <input ref=${input} type="search" name="search" defaultValue=${toText(search)}
          aria-label="Search key names" placeholder="Search key names (press /)" />
      </div>
      <label class="muted">Separator <input class="separator mono" name="separator" defaultValue=${toText(separator)} /></label>
      <button>Search</button>
      <button type="button" onClick=${reload}>Refresh</button>
    </form>`;
}
