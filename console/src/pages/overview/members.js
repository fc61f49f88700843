// The table of members. An unreachable member keeps its last known figures.

import { badge, Card, meter, statusLabel } from "../../components/layout.js";
import { memberLink, memberOrigin } from "../../components/member-links.js";
import { table } from "../../components/table.js";
import { showText } from "../../components/text.js";
import { memberName, useCluster } from "../../lib/cluster.js";
import { count, duration, hexId, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";

/** The share of the quota from which the doctor warns. */
const NEARLY_FULL = 0.8;

export function MembersCard() {
  const { overview, timeline, disconnected } = useCluster();
  const committed = Math.max(...overview.members.map(({ details }) => Number(details?.status.raftIndex ?? 0)));
  const name = (/** @type {MemberOverview} */ row) => memberName(overview, row.member.ID);
  /** @type {(show: (details: MemberDetails) => Content) => (row: MemberOverview) => Content} */
  const lastKnown = (show) => (row) => {
    const seen = timeline.lastSeen.get(row.member.ID);
    return html`<div class=${!row.details && "muted"}>${seen ? show(seen.details) : "–"}</div>`;
  };
  /** @param {MemberOverview} row */
  const address = (row) => {
    const origin = row.member.ID !== overview.header.member_id && memberOrigin(row);
    return origin ? memberLink(origin, origin) : showText(row.member.clientURLs?.[0] ?? "Never started");
  };
  /** @param {MemberOverview} row */
  const identity = (row) => html`
    <strong>${showText(name(row))}</strong>
    ${row.member.ID === overview.header.member_id && html`<span class="muted small"> · serves this page</span>`}
    <div class="muted small">${address(row)}</div>`;
  /** @param {MemberOverview} row */
  const status = ({ member, error, details }) => {
    if (!error && !disconnected) return statusLabel("good", details ? "Up" : "Up, no details");
    const seen = timeline.lastSeen.get(member.ID);
    return html`
      ${disconnected ? statusLabel("neutral", "Unknown") : statusLabel("bad", "Unreachable")}
      ${seen && html`<div class="muted small">Last seen ${duration(Date.now() - seen.time)} ago</div>`}`;
  };
  /** @param {MemberDetails} details */
  const lag = (details) => count(Math.max(0, committed - Number(details.status.raftAppliedIndex ?? 0)));
  const members = table(
    overview.members.toSorted((a, b) => name(a).localeCompare(name(b))),
    (row) => row.member.ID,
    [
      { title: "Member", cell: identity },
      { title: "Role", cell: (row) => role(row, overview.leader) },
      { title: "Status", cell: status },
      { title: "Lag (entries)", kind: "number", cell: lastKnown(lag) },
      { title: "Store", cell: lastKnown(storeUsage) },
      { title: "Disk free", kind: "number", cell: lastKnown((details) => size(details.disk_free_bytes)) },
      { title: "Version", kind: "number", cell: lastKnown((details) => showText(details.version)) },
    ],
  );
  const clusterId = html`<span class="muted small">Cluster ${hexId(overview.header.cluster_id)}</span>`;
  return html`<${Card} title="Members" actions=${clusterId}>${members}<//>`;
}

/** @type {(row: MemberOverview, leader?: Int64) => Content} */
function role({ member, read_replica, error }, leader) {
  if (member.ID === leader) return badge("accent", "Leader");
  if (member.isLearner) return badge("neutral", read_replica ? "Read replica" : "Learner");
  return badge("neutral", leader && !error ? "Follower" : "Voter");
}

/** @param {MemberDetails} details */
function storeUsage({ status: { dbSize, dbSizeQuota } }) {
  if (Number(dbSizeQuota ?? 0) <= 0) return size(dbSize);
  const share = Number(dbSize ?? 0) / Number(dbSizeQuota);
  return html`
    ${size(dbSize)} <span class="muted small nowrap">of ${size(dbSizeQuota)}</span>
    ${meter([share < NEARLY_FULL ? "accent" : "bad", share])}`;
}
