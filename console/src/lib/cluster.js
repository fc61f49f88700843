// The state of the cluster, which the shell polls and all pages share.

import { useContext } from "../vendor/hooks.js";
import { createContext } from "../vendor/preact.js";
import { hexId, plural } from "./format.js";

/** @typedef {{info: Info, overview: Overview, timeline: import("./timeline.js").Timeline, disconnected: boolean}} Cluster */

export const ClusterContext = createContext(/** @type {Cluster | null} */ (null));

export function useCluster() {
  const cluster = useContext(ClusterContext);
  if (!cluster) throw new Error("useCluster needs a ClusterContext");
  return cluster;
}

/** Returns a function that reads the serving member's clock, because the browser's may be wrong. */
export function useMemberClock() {
  const { overview, timeline } = useCluster();
  const seen = timeline.lastSeen.get(overview.header.member_id);
  return () => Date.now() + (seen ? Number(seen.details.time_ms) - seen.time : 0);
}

/** @type {(overview: Overview, id: Int64) => string} */
export const memberName = (overview, id) =>
  overview.members.find(({ member }) => member.ID === id)?.member.name ?? hexId(id);

/**
 * Sums up the cluster's health.
 * @param {Cluster} cluster
 * @returns {{tone: Tone, title: string, text: string}}
 */
export function clusterStatus({ overview, disconnected }) {
  if (disconnected) return { tone: "warning", title: "Status unknown", text: "This page shows the last known state." };
  const voters = overview.members.filter(({ member }) => !member.isLearner);
  const up = voters.filter(({ error }) => !error).length;
  const quorum = Math.floor(voters.length / 2) + 1;
  const responding = `${up} of ${plural(voters.length, "voter")} responding`;
  if (!overview.leader) {
    return {
      tone: "bad",
      title: up < quorum ? "Quorum lost" : "No leader",
      text: `Writes fail, with ${responding}. Electing a leader takes ${quorum}.`,
    };
  }
  const tolerance =
    up > quorum ? `The cluster tolerates ${plural(up - quorum, "failure")}.` : "A failure now would stop writes.";
  const leadership = `Member ${memberName(overview, overview.leader)} is the leader, with ${responding}.`;
  if (overview.alarms) {
    const isOutOfSpace = overview.alarms.some(({ alarm }) => alarm === "NOSPACE");
    const effect = isOutOfSpace ? " Writes that add data have stopped until the alarm is disarmed." : "";
    return { tone: "bad", title: "Alarm raised", text: leadership + effect };
  }
  const text = `${leadership} ${tolerance}`;
  const severity = overview.findings?.[0].severity;
  if (!severity) return { tone: "good", title: "Healthy", text };
  return { tone: "warning", title: severity === "ERROR" ? "Degraded" : "Needs attention", text };
}
