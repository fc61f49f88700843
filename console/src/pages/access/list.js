// Lists users and roles. A user without the root role sees only its own account.

import { FormButton, field } from "../../components/form.js";
import { icon } from "../../components/icon.js";
import { Card, emptyState, notice, pageHeader, whenLoaded } from "../../components/layout.js";
import { call } from "../../lib/api.js";
import { fromText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { navigate } from "../../lib/router.js";
import { useSession } from "../../lib/session.js";
import { useState } from "../../vendor/hooks.js";
import { accessLink, confirmedPassword, newPasswordFields } from "./shared.js";
import { UserPage } from "./user.js";

const MAX_ROWS = 200;

/** @typedef {import("../../components/form.js").Fields} Fields */

export function AccessPage() {
  const { info, overview } = useCluster();
  const session = useSession();
  if (!overview.root) return html`<${UserPage} params=${{ name: fromText(session?.user ?? "") }} />`;
  const advice = html`Authentication is off, so every client has full access. Add a user named root with the role root, then run <code>conclavectl auth enable</code>.`;
  return html`
    ${pageHeader("Users and roles", "A role permits access to keys, and a user has roles.")}
    ${!info.auth && notice("warning", advice)}
    <${AccessLists} />`;
}

/**
 * Members accept any name, as etcd does, but spaces at its ends are nearly always a mistake.
 * @param {string} name
 */
function checkedName(name) {
  if (name !== name.trim()) throw new Error("A name cannot start or end with a space.");
  return name;
}

function AccessLists() {
  const users = useCall("UserList", {}, { poll: true });
  const roles = useCall("RoleList", {}, { poll: true });
  const [filter, setFilter] = useState("");
  /** @param {{currentTarget: HTMLInputElement}} event */
  const onInput = (event) => setFilter(event.currentTarget.value);
  /** @param {Fields} fields */
  const addUser = ({ name, ...fields }) =>
    call("UserAdd", { name: checkedName(name), password: confirmedPassword(fields) }).then(() =>
      navigate("user", { name: fromText(name) }),
    );
  /** @param {Fields} fields */
  const addRole = ({ name }) =>
    call("RoleAdd", { name: checkedName(name) }).then(() => navigate("role", { name: fromText(name) }));
  const userButton = html`<${FormButton} action="Add user" onSubmit=${addUser}>${field("Name", "name")}${newPasswordFields()}<//>`;
  const roleButton = html`<${FormButton} action="Add role" onSubmit=${addRole}>${field("Name", "name")}<//>`;
  return html`
    <div class="search">
      ${icon("search")}<input type="search" aria-label="Filter by name" placeholder="Filter by name" onInput=${onInput} />
    </div>
    <div class="columns">
      <${Card} title="Users" actions=${userButton}>${whenLoaded(users, (list) => nameList("user", filter, list.users))}<//>
      <${Card} title="Roles" actions=${roleButton}>${whenLoaded(roles, (list) => nameList("role", filter, list.roles))}<//>
    </div>`;
}

/** @type {(kind: "user" | "role", filter: string, names?: string[]) => Content} */
function nameList(kind, filter, names = []) {
  const matching = names.filter((name) => name.toLowerCase().includes(filter.toLowerCase()));
  if (matching.length === 0)
    return emptyState("access", `No ${kind}s`, filter ? "No name matches the filter." : "None has been added yet.");
  return html`
    <ul class="rows">${matching.slice(0, MAX_ROWS).map((name) => html`<li key=${name}>${accessLink(kind, name)}</li>`)}</ul>
    ${matching.length > MAX_ROWS && html`<footer class="muted">Use the filter to find the other ${count(matching.length - MAX_ROWS)}.</footer>`}`;
}
