// One role and its permissions.

import { FormButton, field, selectField } from "../../components/form.js";
import { badge, Card, emptyState, pageHeader, whenLoaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { showBytes, showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, fromText, prefixRange, toBase64, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { navigate } from "../../lib/router.js";
import { useRef } from "../../vendor/hooks.js";
import { accessBreadcrumbs } from "./shared.js";

const ACCESS = { READ: "Read", WRITE: "Write", READWRITE: "Read and write" };

/** @param {Permission} permission */
function describeRange({ key, range_end }) {
  const [start, end] = [fromBase64(key), fromBase64(range_end)];
  const code = (/** @type {Bytes} */ bytes) => html`<code>${showBytes(bytes)}</code>`;
  if (!end) return html`Key ${code(start)}`;
  if (end === "\0") return start <= "\0" ? "All keys" : html`From ${code(start)}`;
  return range_end === prefixRange(start).range_end
    ? html`Prefix ${code(start)}`
    : html`From ${code(start)} to before ${code(end)}`;
}

/** @type {(scope: string, key: Bytes) => KeyRange} */
function chosenRange(scope, key) {
  if (scope === "all" && key) throw new Error("Leave the key empty to grant access to all keys.");
  if (scope !== "all" && !key) throw new Error("Enter a key or prefix.");
  return scope === "key" ? { key: toBase64(key) } : prefixRange(key);
}

/** @type {(role: Responses["RoleGet"] | undefined, range: KeyRange) => keyof typeof ACCESS | undefined} */
function accessTo(role, range) {
  const permission = role?.perm?.find(({ key, range_end }) => key === range.key && range_end === range.range_end);
  return permission && (permission.permType ?? "READ");
}

/** @param {{params: Params}} props */
export function RolePage({ params }) {
  const role = toText(params.name ?? "") ?? "";
  if (role !== "root") return html`<${RolePermissions} role=${role} />`;
  return html`
    ${pageHeader("Role root", accessBreadcrumbs())}
    ${emptyState("keys", "Full access", "This built-in role may read and write all keys, and administer the cluster.")}`;
}

/** @param {{role: string}} props */
function RolePermissions({ role }) {
  const query = useCall("RoleGet", { role });
  const editable = useCluster().overview.root && query.data;
  const lastWarning = useRef("");
  /** @param {import("../../components/form.js").Fields} fields */
  const grant = async ({ key, scope, permType, replace }) => {
    const range = chosenRange(scope, fromText(key));
    // A role has one permission per range, so granting "Read" could take away the right to write.
    // Another administrator may have changed it since this page loaded, and "Replace" covers only what the user saw.
    const access = accessTo(await call("RoleGet", { role }), range);
    const warning = JSON.stringify([range, access]);
    const wasSeen = access === accessTo(query.data, range) || warning === lastWarning.current;
    if (access && access !== permType && !(replace && wasSeen)) {
      lastWarning.current = warning;
      query.reload();
      const advice = replace
        ? "It was changed meanwhile. Submit again to replace it."
        : 'Select "Replace" to change that.';
      throw new Error(`The role already has "${ACCESS[access]}" for these keys. ${advice}`);
    }
    return call("RoleGrantPermission", { name: role, perm: { permType, ...range } }).then(query.reload);
  };
  /** @param {Permission} permission */
  const revoke = ({ key, range_end }) => call("RoleRevokePermission", { role, key, range_end }).then(query.reload);
  const remove = () => call("RoleDelete", { role }).then(() => navigate("access"));
  const deleteButton =
    editable &&
    html`
    <${FormButton} action="Delete role" danger onSubmit=${remove}>
      <p>All users will lose the role <code>${showText(role)}</code>.</p>
    <//>`;
  const grantButton =
    editable &&
    html`
    <${FormButton} action="Grant permission" onSubmit=${grant}>
      ${field("Key or prefix", "key", { required: false })}
      ${selectField("Applies to", "scope", [
        ["prefix", "All keys with this prefix"],
        ["key", "Only this key"],
        ["all", "All keys"],
      ])}
      ${selectField("Access", "permType", Object.entries(ACCESS))}
      <label class="checkbox"><input type="checkbox" name="replace" />Replace an existing permission for the same keys</label>
    <//>`;
  /** @param {Permission} permission */
  const revokeButton = (permission) =>
    editable &&
    html`
    <${FormButton} action="Revoke" danger onSubmit=${() => revoke(permission)}>
      <p>The role will lose this permission: ${describeRange(permission)}</p>
    <//>`;
  /** @param {Responses["RoleGet"]} response */
  const permissions = ({ perm }) => {
    if (!perm) return emptyState("keys", "No permissions", "This role gives no access to keys.");
    return table(perm, (permission) => JSON.stringify(permission), [
      { title: "Keys", cell: describeRange },
      {
        title: "Access",
        kind: "wide",
        cell: ({ permType }) => badge(permType ? "accent" : "neutral", ACCESS[permType ?? "READ"]),
      },
      { title: "Actions", kind: "action", cell: revokeButton },
    ]);
  };
  return html`
    ${pageHeader(html`Role ${showText(role)}`, accessBreadcrumbs(), deleteButton)}
    <${Card} title="Permissions" actions=${grantButton}>${whenLoaded(query, permissions)}<//>`;
}
