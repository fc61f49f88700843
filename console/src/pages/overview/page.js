// The front page: the cluster's status, findings, members and charts.

import { Chart, chartTable } from "../../components/chart.js";
import { icon } from "../../components/icon.js";
import { badge, Card, facts } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { clusterStatus, useCluster } from "../../lib/cluster.js";
import { count, decimal, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useState } from "../../vendor/hooks.js";
import { FindingsCard } from "./findings.js";
import { MembersCard } from "./members.js";

const milliseconds = (/** @type {number} */ value) => `${decimal(value)} ms`;

/** @type {import("../../components/chart.js").ChartSpec[]} */
const CHARTS = [
  {
    title: "Requests",
    format: (value) => `${decimal(value)}/s`,
    series: [
      { label: "reads", measure: "reads" },
      { label: "writes", measure: "writes" },
    ],
  },
  {
    title: "Mean latency",
    format: milliseconds,
    series: [
      { label: "reads", measure: "readMs" },
      { label: "writes", measure: "writeMs" },
    ],
  },
  { title: "Disk sync time", format: milliseconds, series: [{ label: "mean", measure: "syncMs" }] },
  { title: "Store size", format: size, series: [{ label: "largest member", measure: "size" }] },
];

export function OverviewPage() {
  const cluster = useCluster();
  const { overview, timeline } = cluster;
  const { tone, title, text } = clusterStatus(cluster);
  const [asTable, setAsTable] = useState(false);
  const local = timeline.lastSeen.get(overview.header.member_id)?.details;
  const needsAction = overview.findings?.[0].severity !== undefined;
  const findings = html`<${FindingsCard} key="findings" />`;
  const toggle = html`<button onClick=${() => setAsTable(!asTable)}>Show as ${asTable ? "charts" : "table"}</button>`;
  const charts = CHARTS.map((spec) => html`<${Chart} spec=${spec} samples=${timeline.samples} />`);
  return html`
    <header class="hero ${tone}">
      ${icon(tone)}
      <div><h1>${title}</h1><p class="muted">${showText(text)}</p></div>
    </header>
    ${facts({
      Keys: count(local?.keys),
      Revision: count(overview.header.revision),
      Leases: count(local?.leases),
      Watchers: count(overview.members.reduce((sum, { details }) => sum + Number(details?.watchers ?? 0), 0)),
      "Raft term": count(overview.header.raft_term),
      Alarms: overview.alarms?.map(({ alarm }) => badge("bad", alarm)) ?? "None",
    })}
    <${MembersCard} />
    ${needsAction && findings}
    <${Card} title="Activity" actions=${toggle}>
      ${asTable ? chartTable(CHARTS, timeline.samples) : html`<div class="charts">${charts}</div>`}
    <//>
    ${!needsAction && findings}`;
}
