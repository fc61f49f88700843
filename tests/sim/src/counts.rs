//! Coverage counters for a simulation campaign.

/// The number of runs expected to cover the uncommon events.
const CAMPAIGN: u64 = 100;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident: $text:literal, $when:ident;)*) => {
        /// Event counts of one or more runs.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counts {
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }

            /// Formats one line per counter.
            #[must_use]
            pub fn report(&self) -> String {
                let mut out = String::new();
                $(out += &format!("{:>12} {}\n", self.$name, $text);)*
                out
            }

            /// Returns the required events that never occurred. `sole` means that all clusters had one member.
            #[must_use]
            pub fn missing(&self, sole: bool) -> Vec<&'static str> {
                let mut out = Vec::new();
                $(if self.$name == 0 && counts!(@due $when, sole, self.runs) { out.push($text); })*
                out
            }
        }
    };
    (@due always, $sole:ident, $runs:expr) => { true };
    (@due many, $sole:ident, $runs:expr) => { !$sole };
    // Needs a rare option and rare timing.
    (@due rare, $sole:ident, $runs:expr) => { !$sole && $runs >= CAMPAIGN };
    // One seed in twenty runs recipes.
    (@due with_recipes, $sole:ident, $runs:expr) => { $runs >= 4 * CAMPAIGN };
    // One seed in seventeen has each theme.
    (@due with_theme, $sole:ident, $runs:expr) => { !$sole && $runs >= 4 * CAMPAIGN };
    // These events need seven seconds without a leader, or more clients than a run has.
    (@due rarely, $sole:ident, $runs:expr) => { false };
}

counts! {
    runs: "runs", always;
    virtual_ms: "simulated milliseconds", always;
    events: "events", always;
    elections: "elections won", always;
    leader_changes: "leader changes with writes in flight", many;
    transfers: "leadership transfers", many;
    slow_elections: "elections while disks stay slow", many;
    crashes: "crashes", always;
    crashes_in_calls: "crashes in the middle of a disk call", always;
    blackouts: "power losses of all members at once", many;
    disk_errors: "failed disk calls, after which the member stopped", always;
    last_batches_lost: "power losses that took every member's last batch but not its watermark", rare;
    unsynced_lost: "crashes that lost unsynced sectors", always;
    torn_tails: "starts that truncated a torn tail", always;
    flush_rollbacks: "crashes that rolled the store back", always;
    logs_corrupted: "logs that lost synced data", rare;
    recovering: "starts that began recovery from peers", rare;
    recovered: "members that recovered", rare;
    stores_corrupted: "stores that could not be opened", rare;
    apply_stalls: "stalls of the apply stage", always;
    long_replays: "restarts with at least 50 unapplied entries", always;
    replays_with_changes: "restarts with several unapplied membership changes", rare;
    startup_reads: "reads sent during start-up and answered after the replay", always;
    full_disks: "full disks", always;
    full_disk_exits: "exits and failed starts because of a full disk", rare;
    writes_beside_full_disk: "writes acknowledged while one disk was full", many;
    forced_recoveries_rejected: "forced recoveries rejected beside a live quorum", rare;
    emptied_initial_members_rejected: "emptied sole initial members rejected by their grown cluster", rarely;
    emptied_initial_members_unreached: "emptied sole initial members that no peer reached in time", rarely;
    first_starts: "first starts", always;
    wiped: "disks wiped", rare;
    emptied_rejected: "emptied members rejected by peers", rare;
    rejected_peers: "handshakes rejected", rare;
    late_starts: "initial members that first started after writes were acknowledged", rarely;
    connections: "connections between members", many;
    members_added: "members added", rare;
    read_replicas_added: "read replicas added", rare;
    members_promoted: "learners promoted", rare;
    members_removed: "members removed", rare;
    leaders_removed: "leaders removed", rare;
    members_replaced: "voters replaced through a joint configuration", rare;
    rebootstraps: "clusters that were restored or recovered by force", rarely;
    founders_replaced: "clusters that lost all of their several initial members", rarely;
    members_moved: "members given other addresses", rare;
    addresses_left: "members restarted at a new address only", with_theme;
    restarts_with_list: "restarts with the current member list", with_theme;
    restarts_without_quorum: "such restarts in a healed cluster without a leader", with_theme;
    seeds_trusted: "members found at an address in the flags", with_theme;
    seeds_trusted_beside_leader: "such finds by a member that heard a leader but could not reach it", rarely;
    outsiders_refused: "calls of an outsider refused", rare;
    second_restores_rejected: "members that were restored again, and rejected", with_theme;
    quota_compactions: "compactions near the quota", with_theme;
    quota_alarms_cleared: "alarms for the quota that the members cleared", with_theme;
    changes_rejected: "membership changes rejected", rare;
    changes_cut: "leader crashes during a membership change", rare;
    admitted: "new members admitted", rare;
    new_members_rejected: "new members rejected for an emptied disk", rarely;
    joined_by_snapshot: "new members that started from a snapshot", rare;
    left: "removed members that exited", rare;
    removed_restarted: "removed members started again", rare;
    members_listed: "lists of members", rare;
    alarms_raised: "alarms raised", rare;
    alarms_cleared: "alarms cleared", rare;
    rejected_by_alarms: "writes refused by an alarm", rare;
    versions_agreed: "versions of the cluster agreed upon", always;
    levels_agreed: "higher levels agreed upon", rare;
    downgrades: "downgrades begun", rare;
    permissions_changed: "user and permission changes", rare;
    denied: "requests denied permission", rare;
    outdated: "requests with an outdated token", rare;
    guarded_reads: "authorized reads", rare;
    leases_checkpointed: "lease checkpoints", rare;
    checkpoints_late: "stale lease checkpoints", rarely;
    pauses: "pauses", always;
    clock_jumps: "clock jumps", rare;
    clock_freezes: "clock freezes", rare;
    upgrades: "upgrades to a higher feature level", rare;
    rollbacks: "rollbacks to a lower feature level", rare;
    old_binaries_rejected: "starts rejected because of a low feature level", rarely;
    slow_disks: "slow disks", always;
    partitions: "partitions", many;
    one_way: "one-way partitions", many;
    partial: "partial partitions", many;
    messages: "messages delivered", many;
    messages_lost: "messages lost", many;
    messages_doubled: "messages duplicated", many;
    messages_reordered: "messages reordered", many;
    log_cuts: "log truncations", always;
    snapshots_sent: "snapshots sent", many;
    snapshot_chunks: "snapshot chunks", many;
    throttle_pauses: "pauses imposed by the recovery rate", rare;
    snapshots_cut: "snapshot transfers interrupted", rare;
    snapshots_resumed: "snapshot transfers resumed", rare;
    snapshots_passed_on: "snapshot transfers resumed by another leader", rare;
    snapshots_after_crash: "snapshot transfers resumed after a receiver restart", rare;
    snapshot_senders_died: "senders that died in the middle of a transfer", rare;
    snapshot_receivers_died: "receivers that died in the middle of a transfer", rare;
    snapshots_installed: "snapshots installed", many;
    snapshots_redone: "snapshots installed after a crash", rarely;
    compactions: "compactions", always;
    history_dropped: "entries of history dropped", always;
    decided: "entries committed", always;
    on_disk_checks: "entries checked on all disks", always;
    unwatched: "entries applied without watchers", rare;
    acknowledged: "acknowledged writes", always;
    essential_writes: "writes that are exempt from NOSPACE", rarely;
    forwarded: "forwarded proposals", many;
    unknown: "requests of unknown outcome", always;
    rejected: "requests refused before they were proposed", rarely;
    repeated: "requests retried with their idempotency key", always;
    reads: "linearizable reads", always;
    read_rounds: "reads that took a round of heartbeats", many;
    serializable_reads: "serializable reads", always;
    past_reads: "historical reads", always;
    past_reads_rejected: "reads refused after a compaction", always;
    past_txns: "transactions with historical reads", always;
    past_txns_rejected: "transactions refused after a compaction", many;
    hashes: "hashes compared", always;
    watch_events: "watch events", always;
    watch_progress: "watch progress responses", always;
    watch_filtered: "responses to filtered watchers", always;
    watch_future: "watchers with a future start revision", always;
    watch_installed: "watchers whose member installed a snapshot", many;
    sessions: "sessions begun", rare;
    sessions_moved: "sessions resumed on another stream", rare;
    streams_broken: "broken session streams reported to the leader", rare;
    promises_run_out: "silent session streams that ended with their last promise", rare;
    resumed_beside_paused: "sessions resumed while an old stream lived on a paused member", rare;
    late_keys: "keys that a replaced stream wrote or was granted", rare;
    shared_promises: "promises in response to another session's heartbeat", rare;
    session_ends_reported: "ends of sessions that a member reported", rare;
    locks_held: "lock acquisitions", rare;
    locks_early: "lock acquisitions before the release was logged", rarely;
    handovers: "handovers that reached their successor", rare;
    handovers_overtaken: "handovers whose holder or successor left first", rare;
    waiters_left: "waiters that made way for a successor", rare;
    leave_requests_ignored: "requests to leave that met another state than expected", rarely;
    jobs_repeated: "jobs that were claimed again", with_recipes;
    records_repeated: "records that were handled again", with_recipes;
    shards_gained: "shards that got an owner", with_recipes;
    fenced: "fenced writes of former owners and claims", with_recipes;
    commits_recovered: "transactions resumed by recovery", with_recipes;
    times_run: "scheduled runs", with_recipes;
    watch_resumed: "watchers resumed on another member or after a crash", always;
    watchers_compacted: "watchers canceled by a compaction", always;
    zk_replies: "ZooKeeper replies", rare;
    zk_events: "ZooKeeper watch events", rare;
    zk_events_missed: "ZooKeeper watches that fired when they were restored", rare;
    zk_writes_misordered: "ZooKeeper writes that reached the log out of order", rare;
    zk_sessions_resumed: "ZooKeeper sessions resumed", rare;
    zk_sessions_expired: "ZooKeeper sessions expired", rare;
    leases_renewed: "leases renewed", always;
    leases_expired: "leases expired", always;
}
