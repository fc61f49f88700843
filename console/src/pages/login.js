// Logs in with a user name and a password, or an issuer's token in its place.

import { Dialog, Form, field } from "../components/form.js";
import { notice, statusLabel } from "../components/layout.js";
import { table } from "../components/table.js";
import { call, messageOf, TIMED_OUT_TEXT } from "../lib/api.js";
import { hexId } from "../lib/format.js";
import { html } from "../lib/html.js";
import { setSession } from "../lib/session.js";

/** @param {{info: Info}} props */
export const LoginPage = ({ info }) => html`
  <main class="login">
    <img src="icon.svg" alt="" />
    <h1>Log in to Conclave</h1>
    <p class="muted">${location.host}</p>
    <div class="card">${loginForm(info)}</div>
  </main>`;

/** @param {{info: Info, user: string}} props */
export const ExpiredDialog = ({ info, user }) =>
  html`<${Dialog} title="Your login has expired" onClose=${() => setSession(null)}>${loginForm(info, user)}<//>`;

/** @param {import("../components/form.js").Fields} fields */
export async function logIn({ name, password }) {
  const { token } = await call("Authenticate", { name, password }).catch((error) => {
    if (messageOf(error) === TIMED_OUT_TEXT) throw new Error("The login timed out. The cluster may have no quorum.");
    if (!messageOf(error).includes("no password user")) throw error;
    throw new Error("This user has no password. Enter a valid token that is bound to it, or choose another user.");
  });
  setSession({ user: name, token });
}

/** @type {(info: Info, user?: string) => Content} */
const loginForm = (info, user) => html`
  <${Form} action="Log in" onSubmit=${logIn}>
    ${!info.has_leader && connectivity(info)}
    ${field("User name", "name", { autocomplete: "username", defaultValue: user, autofocus: !user })}
    ${field("Password", "password", { type: "password", autocomplete: "current-password", autofocus: Boolean(user) })}
    ${!isSecureContext && notice("warning", "TLS is off, so your password is sent unencrypted.")}
  <//>`;

/** @param {Info} info */
const connectivity = ({ members }) => html`
  ${notice("bad", "The cluster has no leader, and logging in needs one. Start the unreachable members.")}
  ${table(members, ({ id }) => id, [
    { title: "Member", cell: ({ id }) => html`<span class="mono">${hexId(id)}</span>` },
    {
      title: "Status",
      cell: ({ connected }) => (connected ? statusLabel("good", "Up") : statusLabel("bad", "Unreachable")),
    },
  ])}`;
