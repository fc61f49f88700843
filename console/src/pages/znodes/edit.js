// Creates, edits and deletes znodes. Their ACLs apply, so a protected znode needs ZooKeeper credentials.

import { Editor } from "../../components/editor.js";
import { FormButton, field } from "../../components/form.js";
import { emptyState, notice, pageHeader } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromBase64, toBase64, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { checkName, childPath, PERMISSIONS, parentPath, znodeBreadcrumbs } from "./shared.js";

/**
 * @typedef {import("../../components/editor.js").Write} Write
 * @typedef {import("../../components/form.js").Fields} Fields
 */

/** @type {(response: Responses["Znodes"]) => Stored | undefined} */
export const storedZnode = ({ node, data }) => node && { value: fromBase64(data), revision: node.mzxid ?? "0" };

/** @type {(action: string, path: Bytes, change: {data?: Base64, mzxid?: Int64}, fields: Fields) => Promise<unknown>} */
const editZnode = (action, path, change, { digest_user, digest_password }) =>
  call("EditZnode", { action, path: toText(path), ...change, digest_user, digest_password });

/**
 * Asks for credentials, unless the ACL of `path` gives everyone the permission.
 * @param {{path: Bytes, permission: string}} props
 */
function Credentials({ path, permission }) {
  const acl = useCall("Znodes", { path: toText(path), limit: 1 }).data?.acl;
  const bit = 1 << PERMISSIONS.indexOf(permission);
  if (!acl || acl.some(({ scheme, perms = 0 }) => scheme === "world" && perms & bit)) return null;
  return html`
    ${notice("accent", html`The ACL of <code>${showBytes(path)}</code> restricts who may ${permission}. Enter digest credentials that it names, or the super user's.`)}
    ${field("ZooKeeper user", "digest_user", { required: false })}
    ${field("ZooKeeper password", "digest_password", { required: false, type: "password", autocomplete: "new-password" })}`;
}

/** @type {(path: Bytes, original: Stored, onClose: () => void) => Content} */
export function znodeEditor(path, original, onClose) {
  /** @type {Write} */
  const write = async (value, expected, fields) => {
    try {
      await editZnode(
        expected ? "SET_DATA" : "CREATE",
        path,
        { data: toBase64(value), mzxid: expected?.revision },
        fields,
      );
      return undefined;
    } catch (error) {
      if (!hasCode(error, Code.aborted) && !hasCode(error, Code.alreadyExists)) throw error;
    }
    const current = await call("Znodes", { path: toText(path), limit: 1 });
    if (!current.node)
      return {
        cause: "this znode was deleted",
        confirmation: "Create it again as a persistent znode, with its parent's ACL",
      };
    const confirmation = `Replace version ${current.node.version ?? 0} with this draft`;
    return { theirs: storedZnode(current), cause: "another client changed this znode", confirmation };
  };
  /** @type {(entered: Fields, wasDeleted: boolean) => Content} */
  const inputs = (_, wasDeleted) =>
    html`<${Credentials} path=${wasDeleted ? parentPath(path) : path} permission=${wasDeleted ? "create" : "write"} />`;
  return html`
    <${Editor} href=${link("znodes", { path })} name=${path} original=${original} inputs=${inputs} write=${write}
      onSaved=${onClose} onCancel=${onClose} />`;
}

/** @param {{params: Params}} props */
export function NewZnodePage({ params: { path = "/" } }) {
  if (useCluster().info.read_only)
    return emptyState("locks", "This console is read-only", "Create znodes with a ZooKeeper client.");

  /** @type {Write} */
  const write = async (value, _, fields) => {
    checkName(fields.name);
    await editZnode("CREATE", childPath(path, fields.name), { data: toBase64(value) }, fields);
    return undefined;
  };
  /** @param {Fields} entered */
  const inputs = ({ name }) => html`
    ${field("Name", "name", { defaultValue: name })}
    <p class="muted small">The znode will be persistent, and have its parent's ACL.</p>
    <${Credentials} path=${parentPath(childPath(path, name ?? ""))} permission="create" />`;
  /** @param {Fields} entered */
  const open = ({ name }) => navigate("znodes", { path: childPath(path, name) });
  return html`
    ${pageHeader("New znode", znodeBreadcrumbs(path))}
    <${Editor} href=${link("new-znode", { path })} name=${childPath(path, "")} inputs=${inputs} write=${write}
      onSaved=${open} onCancel=${() => navigate("znodes", { path })} />`;
}

/** @type {(path: Bytes, node: Znode) => Content} */
export function deleteZnodeButton(path, { mzxid, ephemeral_owner, num_children }) {
  if (num_children) return html`<span class="muted small">To delete it, first delete its children.</span>`;
  /** @param {Fields} fields */
  const submit = (fields) =>
    editZnode("DELETE", path, { mzxid }, fields).then(() => navigate("znodes", { path: parentPath(path) }));
  return html`
    <${FormButton} action="Delete znode" danger onSubmit=${submit}>
      <p>This deletes <code>${showBytes(path)}</code>. Znodes have no history, so it cannot be undone.</p>
      ${ephemeral_owner && notice("warning", "A client's session owns this znode, and may rely on it as a lock or registration.")}
      <${Credentials} path=${parentPath(path)} permission="delete" />
    <//>`;
}
