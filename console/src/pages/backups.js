// The backups that this member has streamed. It does not know whether a client stored them.

import { Card, command, emptyState, notice, pageHeader, statusLabel } from "../components/layout.js";
import { otherMemberLinks } from "../components/member-links.js";
import { table } from "../components/table.js";
import { showText } from "../components/text.js";
import { memberName, useCluster } from "../lib/cluster.js";
import { dateTime, size } from "../lib/format.js";
import { html } from "../lib/html.js";

const KINDS = { SNAPSHOT: "Snapshot", ETCD_SNAPSHOT: "Snapshot in etcd's format", LOG: "Log entries" };

/** @param {ServedBackup[]} backups */
const backupTable = (backups) =>
  table(backups, (backup) => JSON.stringify(backup), [
    { title: "Time", cell: (backup) => dateTime(backup.time_ms) },
    { title: "Kind", kind: "wide", cell: (backup) => KINDS[backup.kind ?? "SNAPSHOT"] },
    {
      title: "Transfer",
      cell: (backup) => (backup.completed ? statusLabel("neutral", "Streamed") : statusLabel("warning", "Interrupted")),
    },
    { title: "Revision", kind: "number", cell: (backup) => backup.revision },
    { title: "Size", kind: "number", cell: (backup) => size(backup.bytes) },
  ]);

export function BackupsPage() {
  const { overview } = useCluster();
  const member = showText(memberName(overview, overview.header.member_id));
  const none = emptyState(
    "backups",
    "This member has streamed no backup since it started",
    "Backups may have come from another member, or from this one before it restarted.",
  );
  const caveat = html`A member cannot tell whether a stream was stored. To see the stored backups, run <code>conclavectl backup list --from=backups</code> with your directory or bucket.`;
  return html`
    ${pageHeader("Backups", html`The latest backups that member ${member} has streamed since it started.${otherMemberLinks(overview)}`)}
    ${notice("accent", caveat)}
    <${Card}>${overview.backups ? backupTable(overview.backups) : none}<//>
    <div class="columns">
      <${Card} title="Back up">
        <div class="form">
          <p class="muted">Store a full backup every hour, and new writes every ten seconds, in an existing directory or a bucket.</p>
          ${command("conclavectl backup run --to=backups --increments-every=10s --keep-days=7")}
        </div>
      <//>
      <${Card} title="Restore">
        <div class="form">
          <p class="muted">Create the data directory of a new cluster from the latest stored state.</p>
          ${command("conclavectl backup restore --from=backups --data-dir=new")}
        </div>
      <//>
    </div>`;
}
