// One user and its roles.

import { FormButton, selectField } from "../../components/form.js";
import { badge, Card, emptyState, notice, pageHeader, whenLoaded } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromText, toEscapedText, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { navigate } from "../../lib/router.js";
import { getSession, renewSession, setSession } from "../../lib/session.js";
import { useState } from "../../vendor/hooks.js";
import { logIn } from "../login.js";
import { accessBreadcrumbs, accessLink, confirmedPassword, newPasswordFields } from "./shared.js";

/** @typedef {import("../../components/form.js").Fields} Fields */

/** @param {{params: Params}} props */
export function UserPage({ params }) {
  const name = toText(params.name ?? "") ?? "";
  const query = useCall("UserGet", { name }, { poll: true });
  const { info, overview } = useCluster();
  const [hasNewPassword, setHasNewPassword] = useState(false);
  const editable = overview.root && query.data;
  // While authentication is on, members refuse to delete root or to revoke its root role.
  const isRequired = info.auth && name === "root";
  const isSelf = getSession()?.user === name;
  /** @param {Fields} fields */
  const grant = ({ role }) => call("UserGrantRole", { user: name, role }).then(query.reload);
  const remove = () =>
    call("UserDelete", { name }).then(() => {
      navigate("access");
      if (isSelf) setSession(null);
    });
  const deleteButton = html`
    <${FormButton} action="Delete user" danger onSubmit=${remove}>
      <p>Clients that log in as <code>${showText(name)}</code> will lose their access.</p>
      ${isSelf && notice("warning", "This is your own user, so you will be logged out.")}
    <//>`;
  const actions =
    editable &&
    html`<${PasswordButton} name=${name} onChanged=${() => setHasNewPassword(true)} />${!isRequired && deleteButton}`;
  const grantButton = editable && html`<${FormButton} action="Grant role" onSubmit=${grant}><${RoleSelect} /><//>`;
  /** @param {string} role */
  const row = (role) => html`
    <li key=${role}>
      ${accessLink("role", role)}
      ${
        editable &&
        !(isRequired && role === "root") &&
        html`
        <${FormButton} action="Revoke" danger onSubmit=${() => call("UserRevokeRole", { name, role }).then(query.reload)}>
          <p><code>${showText(name)}</code> will lose the role <code>${showText(role)}</code>.</p>
          ${isSelf && role === "root" && notice("warning", "This is your own user. Only another administrator can give the role back.")}
        <//>`
      }
    </li>`;
  const none = emptyState("access", "No roles", "This user can log in, but cannot read or write keys.");
  return html`
    ${pageHeader(html`User ${showText(name)}`, accessBreadcrumbs(), actions)}
    ${hasNewPassword && notice("good", "The password was changed.")}
    <${Card} title="Roles" actions=${grantButton}>
      ${whenLoaded(query, ({ roles }) => (roles ? html`<ul class="rows">${roles.map(row)}</ul>` : none))}
    <//>`;
}

/** @param {{name: string, onChanged: () => void}} props */
function PasswordButton({ name, onChanged }) {
  const { data } = useCall("UserOptions", { name });
  if (data?.no_password) return badge("neutral", "Certificate or token only");
  /** @param {Fields} fields */
  const change = async (fields) => {
    const credentials = { name, password: confirmedPassword(fields) };
    const store = () => call("UserChangePassword", credentials).then(onChanged);
    // A new password ends the user's logins, including that of this tab.
    await (getSession()?.user === name ? renewSession(() => store().then(() => logIn(credentials))) : store());
  };
  return data && html`<${FormButton} action="Change password" onSubmit=${change}>${newPasswordFields()}<//>`;
}

/** The root role can be granted without being added first. */
const RoleSelect = () =>
  whenLoaded(useCall("RoleList", {}), ({ roles = [] }) => {
    /** @type {[string, string][]} */
    const options = [...new Set([...roles, "root"])].map((role) => [role, toEscapedText(fromText(role))]);
    return selectField("Role", "role", [["", "Choose a role"], ...options]);
  });
