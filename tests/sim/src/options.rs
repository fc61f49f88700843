//! The faults enabled in a run, drawn from its seed. This is swarm testing: always enabling everything would hide bugs
//! that need a specific combination.

use conclave_state::snapshot::CHUNK_BYTES;
use rand::{Rng, RngExt};

use super::{situation::Situation, theme::Theme};

/// Names of the [`Options`] that act continuously, outside the fault schedule.
pub const BACKGROUND: [&str; 11] =
    ["users", "alarms", "changes", "stalls", "loss", "duplicates", "reorder", "rot", "archives", "log_cuts", "recipes"];

/// A run's settings, derived from and printed with its seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The situation that the run is steered towards.
    pub situation: Option<Situation>,
    pub theme: Option<Theme>,
    pub members: usize,
    pub clients: usize,
    /// Mean time between a response and the client's next request.
    pub think_ms: u64,
    /// Mean time between faults.
    pub fault_interval_ms: u64,
    pub crashes: bool,
    /// All members lose power at once.
    pub blackouts: bool,
    /// Processes can crash during a disk operation.
    pub torn_calls: bool,
    pub disk_errors: bool,
    pub slow_disks: bool,
    pub pauses: bool,
    /// A thread runs late now and then.
    pub stalls: bool,
    /// A member applies nothing for seconds, and may restart meanwhile.
    pub apply_stalls: bool,
    /// One member's disk has no free space at times.
    pub full_disks: bool,
    /// Operators try `--force-new-cluster` on members of the live cluster.
    pub forced_recoveries: bool,
    pub partitions: bool,
    pub one_way: bool,
    pub partial: bool,
    pub loss: bool,
    pub duplicates: bool,
    pub reorder: bool,
    pub drift: bool,
    /// Drifting clocks also jump ahead and freeze.
    pub clock_jumps: bool,
    /// Members restart with binaries of higher and lower feature levels.
    pub levels: bool,
    pub transfers: bool,
    /// The logs or stores of a minority lose synced data.
    pub corruption: bool,
    /// A minority of the disks may be wiped.
    pub wipes: bool,
    /// All members lose power mid-batch, and only its sync watermarks survive.
    pub last_batches: bool,
    /// A minority of the initial members starts long after the others: in every fifth seed.
    pub late_members: bool,
    pub log_cuts: bool,
    /// Logs are truncated past lagging followers, which then need snapshots.
    pub snapshots: bool,
    /// Applied entries leave memory at once, and are read again a few at a time.
    pub evict_applied: bool,
    /// Ids of leases that are gone are granted again.
    pub reused_leases: bool,
    /// The membership changes.
    pub changes: bool,
    /// Disks fill up, alarms are raised and cleared, and downgrades begin.
    pub alarms: bool,
    /// Authentication is enabled, and permissions change.
    pub users: bool,
    /// Clients use queues, topics and other recipes: in every eighth seed, unless clocks drift.
    pub recipes: bool,
    /// ZooKeeper clients run too: in every eleventh seed.
    pub zookeeper: bool,
    /// Administrators hand the lock over: in every third seed, unless clocks drift.
    pub handovers: bool,
    /// Mean time between operator actions.
    pub change_ms: u64,
    /// Snapshot chunk size. Small chunks split even a small state.
    pub chunk_bytes: usize,
    /// Typical delay of a snapshot frame.
    pub snapshot_us: u64,
    /// Typical message delay.
    pub network_us: u64,
    /// Usual time of a sync.
    pub sync_us: u64,
    /// Usual time until a thread that has work runs.
    pub step_delay_us: u64,
}

impl Options {
    /// Draws random options. `members` overrides the cluster size.
    #[must_use]
    pub fn draw(rng: &mut impl Rng, members: Option<usize>) -> Self {
        let drawn = [1, 3, 3, 3, 5][rng.random_range(0..5)];
        let mut on = |often: f64| rng.random_bool(often);
        let flags = [on(0.8), on(0.5), on(0.6), on(0.4), on(0.5), on(0.6), on(0.5), on(0.7), on(0.6), on(0.5)];
        let [crashes, blackouts, torn_calls, disk_errors, slow_disks, pauses, stalls, partitions, one_way, partial] =
            flags;
        Self {
            situation: None,
            theme: None,
            members: members.unwrap_or(drawn),
            crashes,
            blackouts,
            torn_calls,
            disk_errors,
            slow_disks,
            pauses,
            stalls,
            partitions,
            one_way,
            partial,
            loss: on(0.5),
            duplicates: on(0.5),
            reorder: on(0.5),
            drift: on(0.6),
            transfers: on(0.5),
            corruption: on(0.3),
            log_cuts: on(0.8),
            snapshots: on(0.7),
            reused_leases: on(0.5),
            clients: rng.random_range(2..=8),
            think_ms: rng.random_range(30..=500),
            fault_interval_ms: rng.random_range(300..=4_000),
            network_us: [100, 500, 2_000, 20_000][rng.random_range(0..4)],
            sync_us: [100, 1_000, 5_000, 20_000][rng.random_range(0..4)],
            step_delay_us: [20, 100, 1_000][rng.random_range(0..3)],
            wipes: rng.random_bool(0.2),
            last_batches: rng.random_bool(0.4),
            chunk_bytes: [1 << 10, 2 << 10, 8 << 10, CHUNK_BYTES][rng.random_range(0..4)],
            snapshot_us: [1_000, 20_000, 100_000][rng.random_range(0..3)],
            changes: rng.random_bool(0.5),
            alarms: rng.random_bool(0.3),
            change_ms: rng.random_range(300..=8_000),
            evict_applied: rng.random_bool(0.5),
            users: rng.random_bool(0.3),
            clock_jumps: rng.random_bool(0.4),
            levels: rng.random_bool(0.25),
            apply_stalls: rng.random_bool(0.4),
            full_disks: rng.random_bool(0.3),
            forced_recoveries: rng.random_bool(0.2),
            recipes: false,
            zookeeper: false,
            handovers: false,
            late_members: false,
        }
    }

    /// Returns whether the machine with this index is a late initial member.
    pub(super) fn is_late(&self, index: usize) -> bool {
        self.late_members && index > self.members / 2 && index < self.members
    }

    /// Disables one of [`BACKGROUND`].
    pub(super) fn disable(&mut self, name: &str) {
        let Self {
            users,
            alarms,
            changes,
            stalls,
            loss,
            duplicates,
            reorder,
            corruption,
            snapshots,
            log_cuts,
            recipes,
            ..
        } = self;
        let all = [users, alarms, changes, stalls, loss, duplicates, reorder, corruption, snapshots, log_cuts, recipes];
        BACKGROUND.into_iter().zip(all).for_each(|(one, is_on)| *is_on &= one != name);
    }

    /// Returns these options with faults disabled.
    #[must_use]
    pub fn healed(self) -> Self {
        Self {
            crashes: false,
            blackouts: false,
            torn_calls: false,
            disk_errors: false,
            slow_disks: false,
            pauses: false,
            stalls: false,
            apply_stalls: false,
            full_disks: false,
            forced_recoveries: false,
            partitions: false,
            one_way: false,
            partial: false,
            loss: false,
            duplicates: false,
            reorder: false,
            clock_jumps: false,
            levels: false,
            transfers: false,
            corruption: false,
            wipes: false,
            late_members: false,
            last_batches: false,
            snapshot_us: 1_000,
            changes: false,
            change_ms: 300,
            ..self
        }
    }
}
