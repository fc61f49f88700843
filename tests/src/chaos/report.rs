//! Counts faults and their effects. A campaign fails if a required event never occurred.

use std::{fmt, time::Duration};

use super::{faults::Means, lessors::Leases};
use crate::history::Summary;

macro_rules! strokes {
    ($($name:ident: $text:literal $(if $means:ident)? $(, $optional:ident)?;)*) => {
        /// Counts of faults and their effects.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct Strokes {
            $(#[doc = $text] pub $name: usize,)*
        }

        impl Strokes {
            fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }

            /// Returns each event's description, count and whether it is required.
            fn rows(&self, means: Means) -> Vec<(&'static str, usize, bool)> {
                vec![$(($text, self.$name, [$(means.$means,)? $(!$optional,)? true][0])),*]
            }
        }
    };
}

/// Marks events that need rare timing or a second binary.
const OPTIONAL: bool = true;

strokes! {
    kills: "processes killed";
    leaders_killed: "kills of leaders";
    all_killed: "kills of all";
    away: "members that were away for long";
    stops: "stops";
    pauses: "pauses";
    leaders_paused: "pauses of leaders";
    partitions: "partitions";
    one_way: "partitions in one direction" if namespaces;
    leaders_cut_off: "leaders that were cut off" if namespaces;
    lossy: "networks that lost packets" if namespaces;
    doubling: "networks that doubled packets" if shaping;
    overtaken: "packets that were held back behind a later one" if shaping;
    slow_disks: "slow disks" if disks;
    failing_disks: "disks that failed" if disks;
    full_disks: "full disks" if disks;
    stopped_by_disks: "members that stopped for their disk, and said so" if disks;
    alarms: "alarms of full disks that were cleared", OPTIONAL;
    power_cuts: "disks that lost what was not synced" if disks;
    clock_steps: "steps of wall clocks" if clocks;
    misdated: "lines that were logged by such a clock" if clocks;
    transfers: "transfers of leadership";
    member_changes: "changes of the membership" if namespaces;
    rolls: "rolling restarts";
    upgrades: "members that went on with the newer program, or the older", OPTIONAL;
    leader_changes: "changes of leaders";
    resumed: "watches that went on elsewhere";
    archives: "archives that took the place of a state", OPTIONAL;
    compactions: "compactions";
    windows: "windows of histories that were judged again, without revisions";
    entries: "entries of real logs that the simulator's invariants judged", OPTIONAL;
}

/// Results of one or more rounds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    pub rounds: usize,
    pub short_rounds: usize,
    pub strokes: Strokes,
    pub leases: Leases,
    /// Longest time from healing until all members responded.
    pub slowest_heal: Duration,
    pub history: Summary,
}

impl Report {
    pub fn add(&mut self, other: &Self) {
        self.rounds += other.rounds;
        self.short_rounds += other.short_rounds;
        self.strokes.add(&other.strokes);
        self.leases.add(other.leases);
        self.slowest_heal = self.slowest_heal.max(other.slowest_heal);
        self.history.add(other.history);
    }

    fn rows(&self, means: Means) -> impl Iterator<Item = (&'static str, usize, bool)> {
        let Self { leases, history, .. } = self;
        let of_clients = [
            ("renewals of leases", leases.renewed),
            ("keys whose lease had to live", leases.alive),
            ("keys whose lease was revoked", leases.revoked),
            ("keys whose lease ran out", leases.expired),
            ("answers", history.done),
            ("requests without an answer", history.unknown),
            ("requests without an answer that took effect", history.unknown_effective),
            ("transactions that failed", history.txns_failed),
            ("reads", history.reads),
            ("serializable reads that were behind", history.reads_behind),
        ];
        self.strokes.rows(means).into_iter().chain(of_clients.map(|(text, times)| (text, times, true)))
    }

    /// Returns the required events that never occurred.
    #[must_use]
    pub fn missing(&self, means: Means) -> Vec<&'static str> {
        let rows = self.rows(means).chain([("archives", self.strokes.archives, self.short_rounds > 0)]);
        rows.filter(|(_, times, is_due)| *is_due && *times == 0).map(|(text, ..)| text).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows(Means::default()).try_for_each(|(text, times, _)| writeln!(f, "{times:>10} {text}"))?;
        write!(f, "{:>10} rounds; after each all members answered within {:.1?}", self.rounds, self.slowest_heal)
    }
}
