// A key's versions. Each is found by reading the key just before the revision of the next one.

import { Diff } from "../../components/diff.js";
import { Card, whenLoaded } from "../../components/layout.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";

const PAGE_VERSIONS = 7;
const PAGE_BYTES = 128 << 10;

/** @param {KeyValue} newest */
async function loadVersions(newest) {
  /** @type {{kv: KeyValue, previous?: KeyValue}[]} */
  const versions = [];
  /** @type {KeyValue | undefined} */
  let kv = newest;
  for (let bytes = 0; kv && versions.length < PAGE_VERSIONS && bytes < PAGE_BYTES; ) {
    const previous = await previousVersion(kv);
    versions.push({ kv, previous });
    bytes += previous?.value?.length ?? 0;
    kv = previous;
  }
  return versions;
}

/** @type {(kv: KeyValue) => Promise<KeyValue | undefined>} */
async function previousVersion({ key, mod_revision, create_revision }) {
  if (mod_revision === create_revision) return undefined;
  try {
    return (await call("Range", { key, revision: String(BigInt(mod_revision) - 1n), serializable: true })).kvs?.[0];
  } catch (error) {
    if (hasCode(error, Code.outOfRange)) return undefined;
    throw error;
  }
}

/** @param {{newest: KeyValue, separator?: Bytes}} props */
export function KeyHistory({ newest, separator }) {
  const query = useQuery(newest.mod_revision, () => loadVersions(newest));
  /**
   * Links to the version before `kv`. That version's own revision may have been compacted.
   * @type {(kv?: KeyValue, view?: string) => string}
   */
  const linkBefore = (kv, view) =>
    link("key", { key: fromBase64(newest.key), separator, view, revision: kv && String(BigInt(kv.mod_revision) - 1n) });
  return whenLoaded(query, (versions) => {
    const oldest = versions[versions.length - 1];
    const ending =
      oldest.kv.mod_revision === oldest.kv.create_revision
        ? `The key was created at revision ${oldest.kv.create_revision}.`
        : `Versions before revision ${oldest.kv.mod_revision} were removed by compaction.`;
    return html`
      ${versions.map(({ kv, previous }, index) => {
        const title = html`Version ${kv.version} <span class="muted small">· revision ${kv.mod_revision}</span>`;
        const whole = index > 0 && html`<a href=${linkBefore(versions[index - 1].kv)}>Show value</a>`;
        return html`
          <${Card} title=${title} actions=${whole}>
            <${Diff} before=${fromBase64(previous?.value)} after=${fromBase64(kv.value)} />
          <//>`;
      })}
      <p class="muted">
        ${oldest.previous ? html`<a class="button" href=${linkBefore(oldest.kv, "history")}>Older versions</a>` : ending}
      </p>`;
  });
}
