// Shows the command that brings deleted keys back.

import { command } from "../../components/layout.js";
import { call } from "../../lib/api.js";
import { prefixRange, toBase64, toHex, toText } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";

/**
 * Quotes bytes as one word of a shell. Characters that copying could change, or that are invisible, become escapes.
 * @param {Bytes} bytes
 */
function shellWord(bytes) {
  if (/^[\w./:@-]+$/.test(bytes)) return bytes;
  const text = toText(bytes);
  if (text && /^[ -~\p{L}\p{N}]+$/u.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${bytes.replace(/[^\w./:@-]/g, (byte) => `\\x${toHex(byte)}`)}'`;
}

/**
 * With `isKey`, the command covers only the key that equals `prefix`.
 * @type {(scope: {prefix: Bytes, isKey?: boolean}, revision: Int64) => Content}
 */
export function undoAdvice({ prefix, isKey }, revision) {
  // An argument cannot hold a zero byte. A shorter prefix still selects only the changes of this revision.
  const [start] = prefix.split("\0");
  const scope = start ? `${isKey ? "" : "--prefix="}${shellWord(start)}` : "--all";
  return html`
    <div class="undo">
      <p>Until revision ${revision} is compacted, this command previews undoing it. Add <code>--yes</code> to bring the keys back. Keys that had a lease stay deleted.</p>
      ${command(`conclavectl revert --undo=${revision} ${scope}`)}
    </div>`;
}

/**
 * Chooses a scope that covers `keys` and that the user may revert, and counts the keys that `revision` deleted in it.
 * `widen` proposes a wider prefix than the one that the keys share.
 * @param {Bytes[]} keys Sorted.
 * @param {Int64} revision
 * @param {(shared: Bytes) => Bytes | undefined} widen
 * @param {(range: KeyRange) => boolean} mayRevert
 */
export async function chooseScope(keys, revision, widen, mayRevert) {
  const [first, last] = [keys[0], keys[keys.length - 1]];
  const difference = [...first].findIndex((byte, index) => byte !== last[index]);
  const shared = difference < 0 ? first : first.slice(0, difference);
  const wider = widen(shared);
  const prefix = wider && mayRevert(prefixRange(wider)) ? wider : shared;
  // A key with a leading dash would be taken for a flag.
  if (prefix === last && !first.startsWith("-") && !first.includes("\0"))
    return mayRevert({ key: toBase64(first) }) ? { prefix, isKey: true, keys: 1 } : undefined;

  const range = prefixRange(prefix.split("\0")[0]);
  if (!mayRevert(range)) return undefined;
  /** @param {bigint} at */
  const countAt = async (at) =>
    Number((await call("Range", { ...range, revision: String(at), count_only: true, serializable: true })).count ?? 0);
  const [before, after] = await Promise.all([BigInt(revision) - 1n, BigInt(revision)].map(countAt));
  // The revision may have created keys too.
  return { prefix, keys: Math.max(keys.length, before - after) };
}
