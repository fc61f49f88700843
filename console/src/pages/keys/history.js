// A key's versions and deletions. Each is found by reading the key just before the revision of the next one.

import { Diff } from "../../components/diff.js";
import { Card, emptyState, notice, whenLoaded } from "../../components/layout.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { loadMoments, momentText } from "../../lib/moments.js";
import { useQuery } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { RestoreButton } from "./restore.js";

const PAGE_VERSIONS = 7;
const PAGE_BYTES = 128 << 10;

/**
 * `kv` is missing for a deletion. `readAt` is a revision at which it can be read; its own may have been compacted.
 * @typedef {{revision: Int64, kv?: KeyValue, readAt?: Int64}} Change
 * @typedef {Change & {previous?: Change, moment?: Moment}} Entry
 */

/** @type {(name: Bytes, readAt?: Int64) => Promise<Change | undefined>} */
export async function latestChange(name, readAt) {
  const key = toBase64(name);
  const { header, kvs } = await call("Range", { key, revision: readAt, serializable: true });
  if (kvs) return { revision: kvs[0].mod_revision, kv: kvs[0], readAt };
  const { deletions } = await call("ListDeletions", { key, revision: readAt ?? header.revision });
  return deletions && { revision: deletions[0].revision, readAt };
}

/** @type {(key: Bytes, change: Change) => Promise<Change | undefined>} */
export async function previousChange(key, { revision }) {
  try {
    return await latestChange(key, String(BigInt(revision) - 1n));
  } catch (error) {
    if (hasCode(error, Code.outOfRange)) return undefined;
    throw error;
  }
}

/** @type {(key: Bytes, revision?: Int64) => Promise<Entry[]>} */
async function loadPage(key, revision) {
  const changes = [];
  let change = await latestChange(key, revision);
  for (let bytes = 0; change && changes.length < PAGE_VERSIONS && bytes < PAGE_BYTES;) {
    const previous = await previousChange(key, change);
    changes.push({ ...change, previous });
    bytes += previous?.kv?.value?.length ?? 0;
    change = previous;
  }
  const moments = await loadMoments(changes.map(({ revision }) => revision));
  return changes.map((change) => ({ ...change, moment: moments.get(change.revision) }));
}

export const unknownKey = () =>
  emptyState("keys", "This key does not exist", "It was never created, or its history was removed by compaction.");

/** @param {{params: Params}} props */
export function KeyHistory({ params: { key = "", separator, revision } }) {
  const query = useQuery(key, () => loadPage(key, revision));
  /** @param {Entry} entry */
  const show = ({ kv, revision, readAt, previous, moment }) => {
    if (!kv) return notice("neutral", `Deleted at revision ${revision}${moment ? `, on ${momentText(moment)}` : ""}.`);
    const title = html`Version ${kv.version} <span class="muted small">· revision ${revision}${moment && ` · ${momentText(moment)}`}</span>`;
    const difference =
      previous || kv.version === "1"
        ? html`<${Diff} before=${fromBase64(previous?.kv?.value)} after=${fromBase64(kv.value)} />`
        : html`<p class="padded muted">The previous version is gone, so it is unknown what this one changed.</p>`;
    const actions =
      readAt &&
      html`
      <a class="button" href=${link("key", { key, separator, revision: readAt })}>Show value</a>
      <${RestoreButton} label="Revert to this version" version=${kv} onRestored=${() => navigate("key", { key, separator })} />`;
    return html`<${Card} title=${title} actions=${actions}>${difference}<//>`;
  };
  return whenLoaded(query, (changes) => {
    const oldest = changes.at(-1);
    if (!oldest) return unknownKey();
    const older = link("key", { key, separator, view: "history", revision: oldest.previous?.readAt });
    const ending =
      oldest.revision === oldest.kv?.create_revision
        ? `The key was created at revision ${oldest.revision}.`
        : `Versions before revision ${oldest.revision} were removed by compaction.`;
    return html`
      ${changes.map(show)}
      <p class="muted">${oldest.previous ? html`<a class="button" href=${older}>Older versions</a>` : ending}</p>`;
  });
}
