// Lists the deleted keys under a prefix that can still be restored.

import { icon } from "../../components/icon.js";
import { Card, emptyState, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { link } from "../../lib/router.js";

/** @param {{params: Params}} props */
export function DeletedKeys({ params }) {
  const { prefix = "", separator, from = "" } = params;
  const query = useCall("ListDeletions", { prefix: toBase64(prefix), from: toBase64(from) });
  /** @param {Bytes} key */
  const name = (key) =>
    html`<a class="entry mono" href=${link("key", { key, separator })}>${icon("file")}${showBytes(key.slice(prefix.length) || key)}</a>`;
  /** @param {Responses["ListDeletions"]} page */
  const show = ({ deletions, next }) => {
    const hint = "A deleted key that you may read is listed until its deletion is compacted.";
    const rows = deletions
      ? table(deletions, ({ key }) => key, [
          { title: "Name", cell: ({ key }) => name(fromBase64(key)) },
          { title: "Deleted at revision", kind: "number", cell: ({ revision }) => revision },
        ])
      : emptyState("keys", next || from ? "No deleted keys on this page" : "No deleted keys", hint);
    return [rows, pager("keys", params, fromBase64(next), deletions && "Open a key to see its last value.")];
  };
  return html`<${Card}>${whenLoaded(query, show)}<//>`;
}
