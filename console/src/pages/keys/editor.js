// Edits or creates a key.

import { Editor } from "../../components/editor.js";
import { field } from "../../components/form.js";
import { emptyState, pageHeader, permissionDenied } from "../../components/layout.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromText, prefixRange, toEscapedText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { findDraft } from "../../lib/drafts.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { link, navigate } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { directoriesOf, keyBreadcrumbs } from "./path.js";
import { compareAndSwap } from "./write.js";

/**
 * @typedef {import("../../components/editor.js").Write} Write
 * @typedef {import("../../components/form.js").Fields} Fields
 */

/** @type {(key: Bytes, original: Stored, onClose: () => void) => Content} */
export function keyEditor(key, original, onClose) {
  /** @type {Write} */
  const write = async (value, expected) => {
    const { succeeded, current } = await compareAndSwap(key, value, expected);
    if (succeeded) return undefined;
    if (current)
      return {
        theirs: current,
        cause: "another client changed this key",
        confirmation: `Replace revision ${current.revision} with this draft`,
      };
    if (expected?.lease)
      return {
        cause: "this key's lease ended, or the key was deleted,",
        confirmation: "Create the key again without a lease, so that it never expires",
      };
    return { cause: "another client deleted this key", confirmation: "Create the key again" };
  };
  return html`
    <${Editor} href=${link("key", { key })} name=${key} original=${original} write=${write} onSaved=${onClose} onCancel=${onClose} />`;
}

const MAX_TTL_SECONDS = 9_000_000_000;

/** The errors that prove that nothing was written. After any other, such as a timeout, the key may exist. */
const REFUSALS = [Code.invalidArgument, Code.permissionDenied, Code.resourceExhausted];

/** @type {(key: Bytes, value: Bytes, ttl: string) => Promise<undefined>} */
async function createKey(key, value, ttl) {
  const lease = ttl ? (await call("LeaseGrant", { TTL: Number(ttl) })).ID : undefined;
  // If this fails, the lease expires by itself, and the user still needs to see why the key was not saved.
  const revokeUnusedLease = () => lease && call("LeaseRevoke", { ID: lease }).catch(() => {});

  const { succeeded, current } = await compareAndSwap(key, value, undefined, lease).catch(async (error) => {
    if (REFUSALS.some((code) => hasCode(error, code))) await revokeUnusedLease();
    throw error;
  });
  if (succeeded) return;

  await revokeUnusedLease();
  if (current?.value === value)
    throw new Error("This key already exists with this value. An earlier attempt may have saved it.");
  throw new Error("This key already exists. Choose another name, or edit the existing key.");
}

/** @param {{params: Params}} props */
export function NewKeyPage({ params: { prefix = "", separator } }) {
  const href = link("new-key", { prefix });
  const { info } = useCluster();
  // A draft stays reachable if the user loses the permission.
  const [isOpen] = useState(usePermissions().mayCreateIn(prefixRange(prefix)) || Boolean(findDraft(href)));
  if (!isOpen)
    return info.read_only
      ? emptyState("locks", "This console is read-only", "Create keys with conclavectl.")
      : permissionDenied();

  /** @type {Write} */
  const write = (value, _, { name, ttl }) => createKey(prefix + fromText(name), value, ttl);
  /** @param {Fields} entered */
  const inputs = ({ name, ttl }) => html`
    ${field(prefix ? `Name, after ${toEscapedText(prefix)}` : "Name", "name", { defaultValue: name })}
    ${field("Time to live in seconds (optional)", "ttl", { type: "number", min: 1, max: MAX_TTL_SECONDS, required: false, defaultValue: ttl })}`;
  /** @param {Fields} entered */
  const open = ({ name }) => navigate("key", { key: prefix + fromText(name), separator });
  const cancel = () => navigate("keys", { prefix, separator });
  return html`
    ${pageHeader("New key", keyBreadcrumbs(directoriesOf(prefix, separator), separator))}
    <${Editor} href=${href} name=${prefix} inputs=${inputs} write=${write} onSaved=${open} onCancel=${cancel} />`;
}
