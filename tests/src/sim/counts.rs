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
    (@due seldom, $sole:ident, $runs:expr) => { !$sole && $runs >= CAMPAIGN };
    // One seed in twenty runs recipes.
    (@due with_recipes, $sole:ident, $runs:expr) => { $runs >= 4 * CAMPAIGN };
    // It takes seven seconds without a leader, or more clients than there are.
    (@due rarely, $sole:ident, $runs:expr) => { false };
}

counts! {
    runs: "runs", always;
    virtual_ms: "simulated milliseconds", always;
    events: "events", always;
    elections: "elections won", always;
    leader_changes: "leader changes with writes under way", many;
    transfers: "transfers of leadership", many;
    crashes: "crashes", always;
    crashes_in_calls: "crashes in the middle of a disk call", always;
    blackouts: "power losses of all members at once", many;
    disk_errors: "failed disk calls, after which the member stopped", always;
    last_batches_lost: "power losses that took the last batch of all members, but not their marks", seldom;
    unsynced_lost: "crashes that lost unsynced sectors", always;
    torn_tails: "starts that cut a torn tail", always;
    flush_rollbacks: "crashes that took the store back", always;
    rotten: "logs that lost what was synced", seldom;
    recovering: "starts that noticed it, and asked the others", seldom;
    recovered: "members that recovered", seldom;
    stores_corrupted: "stores that could not be opened", seldom;
    apply_stalls: "stalls of the apply stage", always;
    long_replays: "restarts with at least 50 unapplied entries", always;
    replays_with_changes: "restarts with several unapplied membership changes", seldom;
    startup_reads: "reads sent during start-up and answered after the replay", always;
    full_disks: "full disks", always;
    full_disk_exits: "exits and failed starts because of a full disk", seldom;
    writes_beside_full_disk: "writes acknowledged while one disk was full", many;
    forced_recoveries_rejected: "forced recoveries rejected beside a live quorum", seldom;
    emptied_founders_rejected: "emptied sole initial members rejected by their grown cluster", rarely;
    emptied_founders_unreached: "emptied sole initial members that no peer reached in time", rarely;
    first_starts: "first starts", always;
    wiped: "disks exchanged for empty ones", seldom;
    emptied_refused: "members with an emptied disk, turned away by the others", seldom;
    refused_peers: "hellos refused", seldom;
    connections: "connections between members", many;
    members_added: "members added", seldom;
    members_promoted: "learners promoted", seldom;
    members_removed: "members removed", seldom;
    leaders_removed: "leaders removed", seldom;
    members_replaced: "voters replaced through a joint configuration", seldom;
    members_moved: "members given other addresses", seldom;
    changes_refused: "changes of the membership refused", seldom;
    changes_cut: "crashes of a leader with a change under way", seldom;
    let_in: "newcomers let in", seldom;
    newcomers_refused: "newcomers with an emptied disk, turned away", rarely;
    grown_up_by_archive: "newcomers that began with an archive", seldom;
    left: "removed members that ended", seldom;
    came_back: "removed members started again", seldom;
    members_listed: "lists of members", seldom;
    alarms_raised: "alarms raised", seldom;
    alarms_cleared: "alarms cleared", seldom;
    refused_by_alarms: "writes refused by an alarm", seldom;
    versions_agreed: "versions of the cluster agreed upon", always;
    levels_agreed: "higher levels agreed upon", seldom;
    downgrades: "downgrades begun", seldom;
    rights_changed: "changes of users and their rights", seldom;
    denied: "requests without the right to them", seldom;
    outdated: "requests by a token from before the last change of rights", seldom;
    guarded_reads: "reads by users with the right to them", seldom;
    leases_noted: "notes of what is left of leases", seldom;
    notes_late: "notes that counted no more", rarely;
    pauses: "pauses", always;
    clock_jumps: "clocks that leapt ahead", seldom;
    clock_freezes: "clocks that stood still", seldom;
    upgrades: "starts of a program of a higher level", seldom;
    rollbacks: "starts of a program of a lower level", seldom;
    old_binaries_rejected: "starts rejected because of a low feature level", rarely;
    slow_disks: "slow disks", always;
    partitions: "partitions", many;
    one_way: "one-way cuts", many;
    partial: "partial cuts", many;
    messages: "messages delivered", many;
    messages_lost: "messages lost", many;
    messages_doubled: "messages doubled", many;
    messages_overtaken: "messages that overtook another", many;
    log_cuts: "log cuts", always;
    archives_sent: "archives sent", many;
    archive_chunks: "chunks of archives", many;
    archives_cut: "transfers of archives cut in the middle", seldom;
    archives_resumed: "transfers of archives that went on at a chunk", seldom;
    archives_passed_on: "transfers of archives that another leader went on with", seldom;
    archives_after_crash: "transfers of archives that went on after the receiver started again", seldom;
    archive_senders_died: "senders that died in the middle of a transfer", seldom;
    archive_receivers_died: "receivers that died in the middle of a transfer", seldom;
    archives_installed: "archives that became the state", many;
    archives_redone: "archives that became the state after a crash", rarely;
    compactions: "compactions", always;
    history_dropped: "entries of history dropped", always;
    decided: "entries decided", always;
    on_disk_checks: "entries looked for on all disks", always;
    unwatched: "entries applied while nobody watched", seldom;
    acknowledged: "acknowledged writes", always;
    forwarded: "forwarded proposals", many;
    unknown: "requests of unknown outcome", always;
    refused: "requests refused before they were proposed", rarely;
    repeated: "requests made again under their idempotency key", always;
    reads: "linearizable reads", always;
    read_rounds: "reads that took a round of heartbeats", many;
    serializable_reads: "serializable reads", always;
    past_reads: "reads of the past", always;
    past_reads_refused: "reads refused after a compaction", always;
    past_txns: "transactions that read the past", always;
    past_txns_refused: "transactions refused after a compaction", many;
    hashes: "hashes compared", always;
    watch_events: "watch events", always;
    watch_progress: "watch progress answers", always;
    watch_filtered: "answers to watchers that want one kind of change", always;
    watch_future: "watchers of what was yet to come", always;
    watch_installed: "watchers whose member put in the state of another one", many;
    sessions: "sessions begun", seldom;
    sessions_moved: "sessions that went on by another stream", seldom;
    streams_broken: "streams of sessions that broke, of which the leader was told", seldom;
    locks_held: "turns with the lock", seldom;
    locks_early: "turns with the lock before the log says that it was given back", rarely;
    jobs_again: "jobs that were claimed again", with_recipes;
    records_again: "records that were handled again", with_recipes;
    shards_gained: "shards that got an owner", with_recipes;
    fenced: "writes of former owners and claims, refused", with_recipes;
    commits_recovered: "transactions that a recovery went on with", with_recipes;
    times_run: "times of a schedule", with_recipes;
    watch_resumed: "watchers that went on elsewhere or after a crash", always;
    watchers_compacted: "watchers told of a compaction", always;
    leases_renewed: "leases renewed", always;
    leases_expired: "leases expired", always;
}
