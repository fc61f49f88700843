// Znode paths and permissions.

import { breadcrumbs } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { fromText } from "../../lib/bytes.js";
import { link } from "../../lib/router.js";

/** ZooKeeper's permissions, in the order of their bits. */
export const PERMISSIONS = ["read", "write", "create", "delete", "admin"];

/** @type {(parent: Bytes, name: string) => Bytes} */
export const childPath = (parent, name) => `${parent.replace(/\/$/, "")}/${fromText(name)}`;

/**
 * Throws an error that names the rule which a new znode's name breaks. The member's own error lists all rules at once.
 * @param {string} name
 */
export function checkName(name) {
  const parts = name.split("/");
  if (parts.includes("")) throw new Error("A name cannot start or end with a slash, or have two slashes in a row.");
  if (parts.includes(".") || parts.includes("..")) throw new Error('A znode cannot be named "." or "..".');
  const forbidden = /[\p{Cc}\ue000-\uf8ff\ufff0-\u{10ffff}]/u.exec(name)?.[0].codePointAt(0);
  if (forbidden === undefined) return;
  const code = forbidden.toString(16).toUpperCase().padStart(4, "0");
  throw new Error(
    `A name cannot contain U+${code}. ZooKeeper forbids control and private-use characters, and all from U+FFF0, such as most emoji.`,
  );
}

/** @param {Bytes} path */
export const parentPath = (path) => path.slice(0, path.lastIndexOf("/")) || "/";

/** @param {Bytes} path */
export function znodeBreadcrumbs(path) {
  const names = path.split("/").filter(Boolean);
  const steps = names.map((name, index) => ({
    label: showBytes(name),
    href: link("znodes", { path: `/${names.slice(0, index + 1).join("/")}` }),
  }));
  return breadcrumbs([{ label: "Root", href: link("znodes") }, ...steps]);
}
