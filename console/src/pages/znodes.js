// Browses the tree of ZooKeeper clients, read-only.

import { icon } from "../components/icon.js";
import { badge, breadcrumbs, Card, command, emptyState, facts, pageHeader, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { showBytes, showText } from "../components/text.js";
import { ValueCard } from "../components/value.js";
import { fromBase64, fromText, toText } from "../lib/bytes.js";
import { capitalize, count, dateTime, hexId, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useCall } from "../lib/query.js";
import { link } from "../lib/router.js";

const PAGE_CHILDREN = 100;
/** ZooKeeper's permissions, in the order of their bits. */
const PERMISSIONS = ["read", "write", "create", "delete", "admin"];

/** @param {{params: Params}} props */
export function ZnodesPage({ params }) {
  const { path = "/", from = "" } = params;
  const query = useCall("Znodes", { path: toText(path), after: toText(from), limit: PAGE_CHILDREN });
  const names = path.split("/").filter(Boolean);
  const steps = names.map((name, index) => ({
    label: showBytes(name),
    href: link("znodes", { path: `/${names.slice(0, index + 1).join("/")}` }),
  }));
  const description =
    names.length > 0
      ? breadcrumbs([{ label: "Root", href: link("znodes") }, ...steps])
      : "The znodes of ZooKeeper clients, read-only.";
  return html`
    ${pageHeader("ZooKeeper", description, html`<button onClick=${query.reload}>Refresh</button>`)}
    ${whenLoaded(query, (response) => znodeView(response, path, params))}`;
}

/** @type {(response: Responses["Znodes"], path: Bytes, params: Params) => Content} */
function znodeView({ node, data, acl, children, more, total_nodes, total_sessions }, path, params) {
  if (!total_nodes) {
    return emptyState(
      "znodes",
      "No ZooKeeper client has connected",
      "To accept ZooKeeper clients, start the members with:",
      command("--listen-zookeeper-urls=zk://127.0.0.1:2181"),
    );
  }
  if (!node)
    return emptyState(
      "znodes",
      "This znode does not exist",
      "It may have been deleted, or its session may have ended.",
    );
  const summary =
    path === "/"
      ? facts({ Znodes: count(total_nodes), Sessions: count(total_sessions) })
      : facts({
          Kind: capitalize(node.kind),
          Version: count(node.version),
          Children: count(node.num_children),
          "Modified at zxid": `0x${hexId(node.mzxid ?? "0")}`,
          ...(node.ephemeral_owner && {
            Session: html`<span class="mono">0x${BigInt.asUintN(64, BigInt(node.ephemeral_owner)).toString(16)}</span>`,
          }),
        });
  const next = more ? fromText(children?.at(-1)?.name ?? "") : undefined;
  return html`
    ${summary}
    ${children && html`<${Card} title="Children">${childTable(children, path)}${pager("znodes", params, next)}<//>`}
    ${(data || !children) && html`<${ValueCard} value=${fromBase64(data)} />`}
    ${acl && html`<${Card} title="Access control list">${aclTable(acl)}<//>`}`;
}

/** @type {(children: Znode[], parent: Bytes) => Content} */
function childTable(children, parent) {
  /** @param {Znode} child */
  const title = ({ name = "", num_children }) => html`
    <a class="entry mono" href=${link("znodes", { path: `${parent.replace(/\/$/, "")}/${fromText(name)}` })}>
      ${icon(num_children ? "directory" : "file")}${showText(name)}
    </a>`;
  return table(children, (child) => child.name ?? "", [
    { title: "Name", cell: title },
    { title: "Kind", cell: ({ kind }) => badge(kind === "persistent" ? "neutral" : "accent", capitalize(kind)) },
    { title: "Modified", kind: "optional", cell: ({ mtime }) => (mtime ? dateTime(mtime) : "–") },
    { title: "Children", kind: "number", cell: (child) => count(child.num_children) },
    { title: "Size", kind: "number", cell: (child) => size(Math.max(0, child.data_length ?? 0)) },
  ]);
}

/** @param {NonNullable<Responses["Znodes"]["acl"]>} acl */
const aclTable = (acl) =>
  table(acl, (entry) => JSON.stringify(entry), [
    // The rest of a digest ID is a password hash.
    {
      title: "Identity",
      cell: ({ scheme, id = "" }) => showText(`${scheme}:${scheme === "digest" ? id.split(":")[0] : id}`),
    },
    {
      title: "Permissions",
      kind: "wide",
      cell: ({ perms = 0 }) => PERMISSIONS.filter((_, bit) => perms & (1 << bit)).join(", "),
    },
  ]);
