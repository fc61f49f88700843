// Shows the command that brings deleted keys back.

import { command } from "../../components/layout.js";
import { toHex, toText } from "../../lib/bytes.js";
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

/** @type {(prefix: Bytes, revision: Int64) => Content} */
export function undoAdvice(prefix, revision) {
  // An argument cannot hold a zero byte. A shorter prefix still selects only the changes of this revision.
  const [start] = prefix.split("\0");
  const scope = start ? `--prefix=${shellWord(start)}` : "--all";
  return html`
    <div class="undo">
      <p>Until revision ${revision} is compacted, this command previews undoing it. Add <code>--yes</code> to bring the keys back. Keys that had a lease stay deleted.</p>
      ${command(`conclavectl revert --undo=${revision} ${scope}`)}
    </div>`;
}
