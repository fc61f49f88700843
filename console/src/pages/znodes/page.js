// Browses the tree of ZooKeeper clients.

import { icon } from "../../components/icon.js";
import { badge, Card, command, emptyState, facts, pageHeader, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showText } from "../../components/text.js";
import { ValueCard } from "../../components/value.js";
import { fromBase64, fromText, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { findDraft } from "../../lib/drafts.js";
import { capitalize, count, dateTime, hexId, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { deleteZnodeButton, storedZnode, znodeEditor } from "./edit.js";
import { childPath, PERMISSIONS, znodeBreadcrumbs } from "./shared.js";

const PAGE_CHILDREN = 100;
const BUILT_IN = ["/", "/zookeeper", "/zookeeper/config", "/zookeeper/quota"];

/** @param {{params: Params}} props */
export function ZnodesPage({ params }) {
  const { path = "/", from = "" } = params;
  const query = useCall("Znodes", { path: toText(path), after: toText(from), limit: PAGE_CHILDREN });
  const [edited, setEdited] = useState(findDraft(link("znodes", { path }))?.original);
  const { info } = useCluster();
  const closeEditor = () => {
    setEdited(undefined);
    query.invalidate();
  };
  const description = path === "/" ? "The znodes of ZooKeeper clients." : znodeBreadcrumbs(path);
  if (edited) return html`${pageHeader("ZooKeeper", description)}${znodeEditor(path, edited, closeEditor)}`;

  /** @param {Responses["Znodes"]} response */
  const changeButtons = (response) => {
    const { node } = response;
    if (!node || info.read_only) return null;
    return html`
      ${!BUILT_IN.includes(path) && deleteZnodeButton(path, node)}
      ${!node.ephemeral_owner && html`<a class="button" href=${link("new-znode", { path })}>New child</a>`}
      ${!BUILT_IN.includes(path) && html`<button class="primary" onClick=${() => setEdited(storedZnode(response))}>Edit</button>`}`;
  };
  const actions = html`<button onClick=${query.reload}>Refresh</button>${query.data && changeButtons(query.data)}`;
  return html`
    ${pageHeader("ZooKeeper", description, actions)}
    ${whenLoaded(query, (response) => znodeView(response, path, params, info))}`;
}

/** @type {(response: Responses["Znodes"], path: Bytes, params: Params, info: Info) => Content} */
function znodeView({ node, data, acl, children, more, total_nodes, total_sessions }, path, params, info) {
  if (!total_nodes && path === "/") {
    if (info.serves_zookeeper) return emptyState("znodes", "No znodes yet", "This member accepts ZooKeeper clients.");
    return emptyState(
      "znodes",
      "No znodes yet",
      "This member does not accept ZooKeeper clients. To change that, start it with:",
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
    ${(data || !children) && html`<${ValueCard} value=${fromBase64(data)} name=${path} />`}
    ${acl && html`<${Card} title="Access control list">${aclTable(acl)}<//>`}`;
}

/** @type {(children: Znode[], parent: Bytes) => Content} */
function childTable(children, parent) {
  /** @param {Znode} child */
  const title = ({ name = "", num_children }) => html`
    <a class="entry mono" href=${link("znodes", { path: childPath(parent, name) })}>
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
