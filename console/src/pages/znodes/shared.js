// Znode paths and permissions.

import { breadcrumbs } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { fromText } from "../../lib/bytes.js";
import { link } from "../../lib/router.js";

/** ZooKeeper's permissions, in the order of their bits. */
export const PERMISSIONS = ["read", "write", "create", "delete", "admin"];

/** @type {(parent: Bytes, name: string) => Bytes} */
export const childPath = (parent, name) => `${parent.replace(/\/$/, "")}/${fromText(name)}`;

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
