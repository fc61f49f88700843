//! Counts faults and their effects. A campaign fails if a required event never occurred.

use std::{fmt, time::Duration};

use super::{faults::FaultSupport, lease_clients::Leases};
use crate::history::Summary;

macro_rules! fault_counts {
    ($($name:ident: $text:literal $(if $means:ident)? $(, $optional:ident)?;)*) => {
        /// Counts of faults and their effects.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct FaultCounts {
            $(#[doc = $text] pub $name: usize,)*
        }

        impl FaultCounts {
            fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }

            /// Returns each event's description, count and whether it is required.
            fn rows(&self, means: FaultSupport) -> Vec<(&'static str, usize, bool)> {
                vec![$(($text, self.$name, [$(means.$means,)? $(!$optional,)? true][0])),*]
            }
        }
    };
}

/// Marks events that need rare timing or a second binary.
const OPTIONAL: bool = true;

fault_counts! {
    kills: "processes killed";
    leaders_killed: "leaders killed";
    all_killed: "full-cluster kills";
    away: "long member outages";
    stops: "stops";
    pauses: "pauses";
    leaders_paused: "leader pauses";
    partitions: "partitions";
    one_way: "one-way partitions" if namespaces;
    leaders_cut_off: "leaders isolated" if namespaces;
    lossy: "periods of packet loss" if namespaces;
    doubling: "periods of packet duplication" if shaping;
    overtaken: "packets reordered" if shaping;
    slow_disks: "slow disks" if disks;
    failing_disks: "disks that failed" if disks;
    full_disks: "full disks" if disks;
    stopped_by_disks: "members that exited with a disk error" if disks;
    alarms: "disk space alarms cleared", OPTIONAL;
    power_cuts: "disks that lost unsynced data" if disks;
    clock_steps: "wall clock steps" if clocks;
    misdated: "log lines with a stepped clock" if clocks;
    transfers: "leadership transfers";
    member_changes: "membership changes" if namespaces;
    rolls: "rolling restarts";
    upgrades: "member upgrades and rollbacks", OPTIONAL;
    leader_changes: "leader changes";
    resumed: "watches resumed on another member";
    archives: "snapshots installed", OPTIONAL;
    compactions: "compactions";
    windows: "history windows rechecked without revisions";
    entries: "real log entries checked against the simulator's invariants", OPTIONAL;
}

/// Results of one or more rounds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    pub rounds: usize,
    pub short_rounds: usize,
    pub fault_counts: FaultCounts,
    pub leases: Leases,
    /// Longest time from healing until all members responded.
    pub slowest_heal: Duration,
    pub history: Summary,
}

impl Report {
    pub fn add(&mut self, other: &Self) {
        self.rounds += other.rounds;
        self.short_rounds += other.short_rounds;
        self.fault_counts.add(&other.fault_counts);
        self.leases.add(other.leases);
        self.slowest_heal = self.slowest_heal.max(other.slowest_heal);
        self.history.add(other.history);
    }

    fn rows(&self, support: FaultSupport) -> impl Iterator<Item = (&'static str, usize, bool)> {
        let Self { leases, history, .. } = self;
        let of_clients = [
            ("lease renewals", leases.renewed),
            ("keys with a live lease", leases.alive),
            ("keys whose lease was revoked", leases.revoked),
            ("keys whose lease expired", leases.expired),
            ("answers", history.done),
            ("requests without a response", history.unknown),
            ("requests without a response that took effect", history.unknown_effective),
            ("transactions that failed", history.txns_failed),
            ("reads", history.reads),
            ("stale serializable reads", history.stale_reads),
        ];
        self.fault_counts.rows(support).into_iter().chain(of_clients.map(|(text, times)| (text, times, true)))
    }

    /// Returns the required events that never occurred.
    #[must_use]
    pub fn missing(&self, support: FaultSupport) -> Vec<&'static str> {
        let rows = self.rows(support).chain([("archives", self.fault_counts.archives, self.short_rounds > 0)]);
        rows.filter(|(_, times, is_due)| *is_due && *times == 0).map(|(text, ..)| text).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows(FaultSupport::default()).try_for_each(|(text, times, _)| writeln!(f, "{times:>10} {text}"))?;
        write!(f, "{:>10} rounds; all members responded within {:.1?} after each", self.rounds, self.slowest_heal)
    }
}
