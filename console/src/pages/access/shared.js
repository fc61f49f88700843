// Parts that the pages of users and roles share.

import { field } from "../../components/form.js";
import { icon } from "../../components/icon.js";
import { breadcrumbs } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { fromText } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { link } from "../../lib/router.js";

/** The limit of bcrypt. */
const MAX_PASSWORD_BYTES = 72;

/** @type {(kind: "user" | "role", name: string) => Content} */
export const accessLink = (kind, name) => html`
  <a class="entry" href=${link(kind, { name: fromText(name) })}>${icon(kind === "user" ? "access" : "keys")}${showText(name)}</a>`;

export const accessBreadcrumbs = () => breadcrumbs([{ label: "Users and roles", href: link("access") }]);

export const newPasswordFields = () => html`
  ${field("New password", "password", { type: "password", autocomplete: "new-password" })}
  ${field("Repeat the password", "repeated", { type: "password", autocomplete: "new-password" })}`;

/** @param {import("../../components/form.js").Fields} fields */
export function confirmedPassword({ password, repeated }) {
  if (password !== repeated) throw new Error("The two passwords differ.");
  if (fromText(password).length > MAX_PASSWORD_BYTES)
    throw new Error(`A password can have at most ${MAX_PASSWORD_BYTES} bytes.`);
  return password;
}
