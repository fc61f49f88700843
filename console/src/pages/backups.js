// The backups that this member has served. The server does not know where they are kept.

import { Card, command, emptyState, pageHeader, statusLabel } from "../components/layout.js";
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
      cell: (backup) => (backup.completed ? statusLabel("good", "Sent") : statusLabel("warning", "Interrupted")),
    },
    { title: "Revision", kind: "number", cell: (backup) => backup.revision },
    { title: "Size", kind: "number", cell: (backup) => size(backup.bytes) },
  ]);

export function BackupsPage() {
  const { overview } = useCluster();
  const member = showText(memberName(overview, overview.header.member_id));
  const none = emptyState("backups", "No backups since this member started", "Another member may have served them.");
  return html`
    ${pageHeader("Backups", html`The latest backups that member ${member} has sent since it started.`)}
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
