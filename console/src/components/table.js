// Tables and their pagination.

import { html } from "../lib/html.js";
import { link } from "../lib/router.js";

/**
 * On a narrow screen, the cells of a row wrap, a `wide` cell gets its own line, and an `optional` one is hidden.
 * @template Row
 * @typedef {{title: string, kind?: "number" | "wide" | "optional" | "action", cell: (row: Row, index: number) => Content}} Column
 */

/**
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string} id Identifies a row, so that focus stays on it when rows move.
 * @param {Column<Row>[]} columns
 */
export function table(rows, id, columns) {
  /** @type {(row: Row, index: number) => Content} */
  const cells = (row, index) =>
    columns.map(({ title, kind, cell }) => html`<td class=${kind} data-title=${title}>${cell(row, index)}</td>`);
  return html`
    <table>
      <thead><tr>${columns.map(({ title, kind }) => html`<th scope="col" class=${kind}>${title}</th>`)}</tr></thead>
      <tbody>${rows.map((row, index) => html`<tr key=${id(row)}>${cells(row, index)}</tr>`)}</tbody>
    </table>`;
}

/**
 * Links to the first and the next page. The cursor is the `from` parameter.
 * @type {(page: string, params: Params, next?: Bytes, summary?: string) => Content}
 */
export const pager = (page, params, next, summary) =>
  (summary || next || params.from) &&
  html`
  <footer>
    <span class="muted">${summary}</span>
    <div class="actions">
      ${params.from && html`<a class="button" href=${link(page, { ...params, from: undefined })}>First page</a>`}
      ${next && html`<a class="button" href=${link(page, { ...params, from: next })}>Next page</a>`}
    </div>
  </footer>`;
