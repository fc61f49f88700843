// One key: its value, history and live tail.

import { emptyState, facts, notice, pageHeader, viewTabs, whenLoaded } from "../../components/layout.js";
import { leaseLink, showBytes } from "../../components/text.js";
import { ValueCard } from "../../components/value.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { count, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { deleteKeyButton } from "./delete.js";
import { Editor } from "./editor.js";
import { KeyHistory } from "./history.js";
import { directoriesOf, keyBreadcrumbs } from "./path.js";
import { LiveTail } from "./tail.js";

/** @param {{params: Params}} props */
export function KeyPage({ params }) {
  const { key = "", separator, view, revision } = params;
  const query = useCall("Range", { key: toBase64(key), revision, serializable: true });
  const [edited, setEdited] = useState(/** @type {KeyValue | null} */ (null));
  const writable = !useCluster().info.read_only && !revision;
  const kv = query.data?.kvs?.[0];
  const directories = directoriesOf(key, separator);
  const actions =
    !view &&
    !edited &&
    html`
    <button onClick=${query.reload}>Refresh</button>
    ${
      kv &&
      writable &&
      html`
      ${deleteKeyButton(kv, () => navigate("keys", { prefix: directories.at(-1), separator }))}
      <button class="primary" onClick=${() => setEdited(kv)}>Edit</button>`
    }`;
  const closeEditor = () => {
    setEdited(null);
    query.reload();
  };
  const content = () => {
    if (edited) return html`<${Editor} original=${edited} onSaved=${closeEditor} onCancel=${closeEditor} />`;
    if (view === "tail") return html`<${LiveTail} range=${{ key: toBase64(key) }} />`;
    return whenLoaded(query, () => {
      if (!kv)
        return emptyState(
          "keys",
          "This key does not exist",
          "It may have been deleted, or its lease may have expired.",
        );
      return view === "history" ? html`<${KeyHistory} newest=${kv} separator=${separator} />` : valueView(kv);
    });
  };
  const current = html`<a href=${link("key", { key, separator, view })}>Show the current version</a>`;
  return html`
    ${pageHeader(showBytes(key), keyBreadcrumbs(directories, separator), actions)}
    ${!edited && viewTabs("key", { key, separator, view }, { Value: undefined, History: "history", "Live tail": "tail" })}
    ${revision && notice("accent", html`This is the key as of revision ${revision}. ${current}`)}
    ${content()}`;
}

/** @param {KeyValue} kv */
function valueView(kv) {
  const value = fromBase64(kv.value);
  return html`
    ${facts({ Size: size(value.length), Version: count(kv.version), "Modified at revision": kv.mod_revision, "Created at revision": kv.create_revision, Lease: leaseLink(kv.lease) })}
    <${ValueCard} value=${value} />`;
}

/** @param {{params: Params}} props */
export function NewKeyPage({ params: { prefix = "", separator } }) {
  const open = (/** @type {Bytes} */ key) => navigate("key", { key, separator });
  const cancel = () => navigate("keys", { prefix, separator });
  if (useCluster().info.read_only)
    return emptyState("locks", "This console is read-only", "Create keys with conclavectl.");
  return html`
    ${pageHeader("New key", keyBreadcrumbs(directoriesOf(prefix, separator), separator))}
    <${Editor} prefix=${prefix} onSaved=${open} onCancel=${cancel} />`;
}
