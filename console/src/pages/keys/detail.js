// One key: its value, history and live tail.

import { facts, notice, pageHeader, viewTabs, whenLoaded } from "../../components/layout.js";
import { LongText } from "../../components/long-text.js";
import { leaseLink } from "../../components/text.js";
import { ValueCard } from "../../components/value.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { findDraft } from "../../lib/drafts.js";
import { count, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { deleteKeyButton } from "./delete.js";
import { keyEditor } from "./editor.js";
import { KeyHistory, latestChange, previousChange, unknownKey } from "./history.js";
import { internalKeyWarning } from "./internal.js";
import { directoriesOf, keyBreadcrumbs } from "./path.js";
import { RestoreButton } from "./restore.js";
import { LiveTail } from "./tail.js";
import { storedKey } from "./write.js";

/** @typedef {{kv?: KeyValue, deletedAt?: Int64}} LastValue */

/** @param {{params: Params}} props */
export function KeyPage({ params }) {
  if (params.view === "history") return html`${heading(params)}${tabs(params)}<${KeyHistory} params=${params} />`;
  if (params.view === "tail")
    return html`${heading(params)}${tabs(params)}<${LiveTail} range=${{ key: toBase64(params.key ?? "") }} />`;
  return html`<${ValueTab} params=${params} />`;
}

/** @type {(params: Params, actions?: Content) => Content} */
const heading = ({ key = "", separator }, actions) => html`
  ${pageHeader(html`<${LongText} bytes=${key} />`, keyBreadcrumbs(directoriesOf(key, separator), separator), actions)}
  ${internalKeyWarning(key)}`;

/** @param {Params} params */
function tabs({ key, separator, view, revision }) {
  const current = html`<a href=${link("key", { key, separator, view })}>Show the current version</a>`;
  return html`
    ${viewTabs("key", { key, separator, view }, { Value: undefined, History: "history", "Live tail": "tail" })}
    ${revision && notice("accent", html`This is the key as of revision ${revision}. ${current}`)}`;
}

/** @type {(key: Bytes, revision?: Int64) => Promise<LastValue>} */
async function loadLastValue(key, revision) {
  const change = await latestChange(key, revision);
  if (!change || change.kv) return { kv: change?.kv };
  return { kv: (await previousChange(key, change))?.kv, deletedAt: change.revision };
}

/** @param {{params: Params}} props */
function ValueTab({ params }) {
  const { key = "", separator, revision } = params;
  const query = useQuery(key, () => loadLastValue(key, revision));
  const [edited, setEdited] = useState(revision ? undefined : findDraft(link("key", { key }))?.original);
  const { mayWrite } = usePermissions();
  const closeEditor = () => {
    setEdited(undefined);
    query.invalidate();
  };
  if (edited) return html`${heading(params)}${keyEditor(key, edited, closeEditor)}`;

  const changeButtons = () => {
    const { kv, deletedAt } = query.data ?? {};
    if (!kv || !mayWrite({ key: kv.key })) return null;
    if (revision)
      return html`<${RestoreButton} label="Revert to this version" version=${kv} onRestored=${() => navigate("key", { key, separator })} />`;
    if (deletedAt) return html`<${RestoreButton} label="Restore key" version=${kv} onRestored=${query.invalidate} />`;
    return html`
      ${deleteKeyButton(kv, () => navigate("keys", { prefix: directoriesOf(key, separator).at(-1), separator, deleted_key: key }))}
      <button class="primary" onClick=${() => setEdited(storedKey(kv))}>Edit</button>`;
  };
  return html`
    ${heading(params, html`<button onClick=${query.reload}>Refresh</button>${changeButtons()}`)}
    ${tabs(params)}
    ${whenLoaded(query, valueView)}`;
}

/** @param {LastValue} last */
function valueView({ kv, deletedAt }) {
  if (!kv) return unknownKey();
  const value = fromBase64(kv.value);
  return html`
    ${deletedAt && notice("warning", `This key was deleted at revision ${deletedAt}. Its last value is kept until that revision is compacted.`)}
    ${facts({ Size: size(value.length), Version: count(kv.version), "Modified at revision": kv.mod_revision, "Created at revision": kv.create_revision, Lease: leaseLink(kv.lease) })}
    <${ValueCard} value=${value} name=${fromBase64(kv.key)} />`;
}
