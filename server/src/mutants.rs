//! Defects put back on purpose, a changed line each at the function that ships. The simulator must find every one of
//! them, or a test that is named here: a harness that does not says little when it finds nothing.
//!
//! Without the feature `mutants`, which no release has, [`is`] is a constant `false` and all of this is compiled out. With
//! it, [`CHOICE`] in the environment names the mutant that a process is.

/// The variable that names the mutant, as it is called in [`Mutant`].
pub const CHOICE: &str = "CONCLAVE_MUTANT";

/// What may be broken. The numbers in comments are etcd's issues of the same defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The log reports what it has not synced (14370).
    AckBeforeFsync,
    /// The applied index is written in a batch of its own, behind the effects (13766).
    AppliedOutsideBatch,
    /// A vote leaves before the disk remembers it.
    VoteBeforePersist,
    /// A leader answers reads without asking anybody whether it still leads.
    ReadWithoutQuorum,
    /// What does not fit the hub's queue is forgotten (17529).
    EventLost,
    /// A log that ends before its mark is taken as it is.
    TrustShortLog,
    /// A log that is broken below its mark is cut there.
    CutAtRot,
    /// A forwarded proposal that comes twice executes twice.
    DuplicateForward,
    /// A part of an archive is taken for the whole.
    HalfArchive,
    /// Leases that run out on the clock of a leader that was deposed end under the next one. Two fences stand behind each
    /// other, and either alone is enough: the driver proposes expiries only as a leader, and apply takes them only in the
    /// term of their proposer. So this takes both away.
    StaleExpiry,
    /// An expiry hits whatever lease has the id now.
    ExpiryOfAnother,
    /// A member that lost its disk is let in like any other.
    EmptiedComesBack,
    /// A member whose log rotted begins it anew behind what it has applied, and asks nobody.
    RecoversAlone,
    /// The apply loop answers a request with the result of one that had the same ticket before a restart.
    ReplyFromEarlierBoot,
    /// Start-up does not install a snapshot that Raft accepted just before a crash.
    StartSkipsSnapshot,
    /// A member campaigns while a committed membership change is unapplied. Both Conclave and raft-rs prevent this, so the
    /// mutant removes the first check and blinds the second as [`Mutant::ShortLogRead`] does.
    StaleCampaign,
    /// A read of the Raft log stops where the entries on disk end and those in memory begin.
    ShortLogRead,
    /// A restarted member serves clients from its last flush.
    ServesBeforeReplay,
    /// A new data directory creates a cluster of one without listening for former peers.
    BootstrapsAgain,
    /// A write that was lost with its leader waits for the request timeout.
    LostProposalWaits,
    /// One voter that is low on disk space stops writes in the whole cluster.
    OneFullDiskStopsAll,
    /// A member whose state differs from the majority's keeps serving clients.
    DivergedMemberServes,
    /// A member whose state differs from the majority's may be leader.
    DivergedMemberLeads,
    /// Forced recovery ignores members that are still running.
    RecoversBesideLiveCluster,
    /// A member whose connection has closed counts as alive.
    TransferToStopped,
    /// A learner is added as a voter.
    LearnerVotes,
    /// Raft takes the next change while the one before it is not in force.
    TwoChanges,
    /// Raft takes a change before it knows that an entry of the leader's term is committed (the defect of 2015 in Raft's
    /// single-server changes).
    ChangeBeforeOwnTerm,
    /// Whoever was removed is let in like any other.
    RemovedIsLetIn,
    /// An id that left may be given to a new member. Then raft-rs takes a late word of the one for the other's, which it does
    /// to this day (tikv/raft-rs 571).
    IdComesBack,
    /// A state that another member sends leaves out who was removed.
    ArchiveForgetsRemoved,
    /// A renewal leaves in the log what was noted of the lease before.
    NoteStays,
    /// A member that starts forgets that an alarm stands.
    AlarmForgotten,
    /// A round for readers that is begun anew goes by the name of the one before, and takes the answer to that for its own
    /// (20418).
    RoundNamedAgain,
    /// Raft-rs counts the copies of an entry of an earlier term (Raft paper, 5.4.2).
    OldTermCommits,
    /// Raft-rs votes for a candidate whose log is older (openraft 0.10.0-alpha.2).
    OlderLogWins,
    /// Raft-rs takes another member's state, and goes on with the membership that it had (databendlabs/openraft 1808).
    MembershipStays,
    /// A vote is written down before the term that it was given in.
    VoteApart,
    /// A sync that failed is made again, and believed: the kernel has dropped what it could not write, and has nothing
    /// left to fail with.
    SyncedAgain,
    /// Progress is told of a stream whose watchers lag (15220).
    ProgressAhead,
    /// When a state was put in that another member sent, watchers are told again what they were told last (15271).
    WatchGoesBack,
    /// A piece of history that several watchers share is told to each from its beginning (17247).
    EventTwice,
    /// A watch that begins at a revision which this member has not reached begins at the next one (20221).
    FutureIsNow,
    /// A compaction takes the changes of its own revision along, which a watch may begin with (18089, 19179).
    DeleteLost,
    /// History goes below a compaction that a crash may take back: members that stand at one revision have other hashes,
    /// or none (14685).
    HistoryGoesEarly,
    /// The log goes up to what is applied, and a crash takes the store back to what was flushed: the revision is back
    /// where it was before (17780).
    LogGoesEarly,
    /// A transaction may ask for what was compacted (18667). The read itself refuses too, and stops the member: in the
    /// middle of a transaction nothing may fail any more.
    CompactedIsRead,
    /// A new leader takes it that leases were not renewed since long.
    LeaseEarly,
    /// A member that got its state from another does not know that authentication is on (14571).
    AuthForgotten,
    /// Nobody is asked for rights while an alarm stands (22386).
    AlarmDropsAuth,
    /// What a transaction in a transaction does needs no right.
    NestedUnasked,
    /// Requests with the same idempotency key and the same CRC32C count as the same request.
    WeakFingerprint,
    /// Members build the key-values of a response that no client of theirs waits for.
    ReplyOnEveryMember,
    /// A transaction that fits the decoder's recursion limit as a request exceeds it as a log entry.
    DeepTxnUnreadable,
    /// The log cannot store an entry that is larger than this member's segments.
    EntryExceedsSegment,
    /// Who may write a key is told what it held.
    PrevKvUnasked,
    /// Who may read a key may watch all behind it.
    FromKeyUnasked,
    /// Who waits for a lock is told that it has it, though its lease is gone (11456).
    LockOfTheDead,
    /// A cancelled attempt to acquire a lock deletes the key although another attempt was granted it.
    CleanupDeletesGrantedKey,
    /// A restore starts from the newest full backup, although an older one reaches further with its increments.
    RestoreSkipsIncrements,
    /// Pruning deletes the full backup that the latest increments need.
    PruneDeletesChainBase,
    /// Backups of a cluster that was bootstrapped again displace those of the lost cluster with the same ID.
    ClusterIdIsHistory,
    /// A backup that fails verification stays listed as good.
    ManifestBeforeVerify,
    /// `AWS_ENDPOINT_URL_S3` overrides `--store-endpoint`.
    EnvironmentEndpointWins,
    /// Requests to an object store are retried six times, not for the whole time budget.
    StoreRetriesEndEarly,
    /// A foreign key with an unusual name fails the listing of a bucket.
    ForeignKeyBreaksListing,
    /// An environment variable that is not UTF-8 makes backup commands panic.
    NonUtf8EnvironmentPanics,
    /// A watcher resumes on a cluster that was restored to an earlier state. It is in `client/src/watch/`.
    WatchIgnoresRestore,
    /// The client library sends a write again that may have been done, to a server that does not know it again (as jetcd
    /// did). Its line is in `client/src/call.rs`.
    WriteSentAgain,
}

/// What has to notice a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finder {
    Simulator,
    /// A unit test of the server, the client library or conclavectl.
    Test(&'static str),
}

impl Mutant {
    pub const ALL: &[Self] = &[
        Self::AckBeforeFsync,
        Self::AppliedOutsideBatch,
        Self::VoteBeforePersist,
        Self::ReadWithoutQuorum,
        Self::EventLost,
        Self::TrustShortLog,
        Self::CutAtRot,
        Self::DuplicateForward,
        Self::HalfArchive,
        Self::StaleExpiry,
        Self::ExpiryOfAnother,
        Self::EmptiedComesBack,
        Self::RecoversAlone,
        Self::ReplyFromEarlierBoot,
        Self::StartSkipsSnapshot,
        Self::StaleCampaign,
        Self::ShortLogRead,
        Self::ServesBeforeReplay,
        Self::BootstrapsAgain,
        Self::LostProposalWaits,
        Self::OneFullDiskStopsAll,
        Self::DivergedMemberServes,
        Self::DivergedMemberLeads,
        Self::RecoversBesideLiveCluster,
        Self::TransferToStopped,
        Self::LearnerVotes,
        Self::TwoChanges,
        Self::ChangeBeforeOwnTerm,
        Self::RemovedIsLetIn,
        Self::IdComesBack,
        Self::ArchiveForgetsRemoved,
        Self::NoteStays,
        Self::AlarmForgotten,
        Self::RoundNamedAgain,
        Self::OldTermCommits,
        Self::OlderLogWins,
        Self::MembershipStays,
        Self::VoteApart,
        Self::SyncedAgain,
        Self::ProgressAhead,
        Self::WatchGoesBack,
        Self::EventTwice,
        Self::FutureIsNow,
        Self::DeleteLost,
        Self::HistoryGoesEarly,
        Self::LogGoesEarly,
        Self::CompactedIsRead,
        Self::LeaseEarly,
        Self::AuthForgotten,
        Self::AlarmDropsAuth,
        Self::NestedUnasked,
        Self::WeakFingerprint,
        Self::ReplyOnEveryMember,
        Self::DeepTxnUnreadable,
        Self::EntryExceedsSegment,
        Self::PrevKvUnasked,
        Self::FromKeyUnasked,
        Self::LockOfTheDead,
        Self::CleanupDeletesGrantedKey,
        Self::RestoreSkipsIncrements,
        Self::PruneDeletesChainBase,
        Self::ClusterIdIsHistory,
        Self::ManifestBeforeVerify,
        Self::EnvironmentEndpointWins,
        Self::StoreRetriesEndEarly,
        Self::ForeignKeyBreaksListing,
        Self::NonUtf8EnvironmentPanics,
        Self::WatchIgnoresRestore,
        Self::WriteSentAgain,
    ];

    /// Whether it is in the copy of raft-rs that `scripts/mutants.sh` makes. That asks by the mutant's name.
    #[must_use]
    pub const fn is_in_raft(self) -> bool {
        matches!(self, Self::OldTermCommits | Self::OlderLogWins | Self::MembershipStays)
    }

    #[must_use]
    pub fn found_by(self) -> Finder {
        match self {
            Self::ShortLogRead => Finder::Test("node::core::storage::tests::storage_matches_mem_storage"),
            Self::ServesBeforeReplay => {
                Finder::Test("node::tests::restarts::a_restarted_member_never_serves_an_older_state")
            }
            Self::BootstrapsAgain => {
                Finder::Test("node::tests::restarts::a_directory_that_never_ran_listens_for_former_peers")
            }
            Self::LostProposalWaits => Finder::Test(
                "node::tests::failover::a_write_forwarded_to_a_dead_leader_commits_once_after_the_election",
            ),
            Self::OneFullDiskStopsAll => {
                Finder::Test("node::tests::failover::only_a_quorum_without_disk_space_stops_writes")
            }
            Self::DivergedMemberServes => {
                Finder::Test("node::readiness::tests::nothing_reopens_the_gate_of_a_diverged_member")
            }
            Self::DivergedMemberLeads => {
                Finder::Test("node::tests::failover::a_diverged_member_resigns_and_votes_but_never_leads")
            }
            Self::RecoversBesideLiveCluster => {
                Finder::Test("restore::survivors::tests::an_open_peer_port_blocks_recovery_unless_it_hangs_up")
            }
            Self::TransferToStopped => {
                Finder::Test("node::tests::failover::a_closed_connection_rules_a_successor_out_at_once")
            }
            Self::AuthForgotten => Finder::Test("state::tests::install::authentication_comes_with_the_state"),
            Self::AlarmDropsAuth | Self::NestedUnasked | Self::PrevKvUnasked => {
                Finder::Test("state::tests::scripts::rights")
            }
            Self::WeakFingerprint => Finder::Test("state::tests::idempotency::colliding_requests_are_refused"),
            Self::ReplyOnEveryMember => Finder::Test("state::tests::replies::only_the_proposer_builds_a_reply"),
            Self::DeepTxnUnreadable => Finder::Test("state::tests::nesting::every_decodable_txn_replays"),
            Self::EntryExceedsSegment => Finder::Test("node::log::tests::entries_larger_than_a_segment_are_stored"),
            Self::FromKeyUnasked => Finder::Test("api::tests::services::a_watch_needs_a_right_to_all_that_it_tells"),
            Self::RestoreSkipsIncrements => {
                Finder::Test("backup::tests::histories::restore_uses_increments_past_a_manual_backup")
            }
            Self::PruneDeletesChainBase => {
                Finder::Test("backup::tests::histories::prune_keeps_the_base_of_a_live_chain")
            }
            Self::ClusterIdIsHistory => Finder::Test("backup::tests::histories::a_new_bootstrap_displaces_nothing"),
            Self::ManifestBeforeVerify => Finder::Test("backup::tests::stores::failed_verification_writes_no_manifest"),
            Self::EnvironmentEndpointWins => {
                Finder::Test("backup::tests::stores::the_endpoint_flag_overrides_the_environment")
            }
            Self::StoreRetriesEndEarly => Finder::Test("backup::tests::stores::retries_outlast_throttling"),
            Self::ForeignKeyBreaksListing => Finder::Test("backup::tests::stores::listings_ignore_foreign_keys"),
            Self::NonUtf8EnvironmentPanics => Finder::Test("backup::tests::stores::non_utf8_variables_are_ignored"),
            Self::WatchIgnoresRestore => Finder::Test("watch::continuity::tests::a_different_history_is_detected"),
            Self::LockOfTheDead => Finder::Test("api::tests::lines::who_lost_its_lease_has_no_turn"),
            Self::CleanupDeletesGrantedKey => {
                Finder::Test("api::tests::attempts::a_late_cancelled_attempt_keeps_the_holders_key")
            }
            Self::WriteSentAgain => Finder::Test("call::tests::a_write_that_may_have_been_done_is_not_sent_again"),
            Self::RoundNamedAgain => Finder::Test("node::tests::waiting::a_late_answer_confirms_no_later_round"),
            _ => Finder::Simulator,
        }
    }
}

/// Whether the code that asks shall be wrong in this way.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is(mutant: Mutant) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<Mutant>> = std::sync::OnceLock::new();
    let choose = || {
        let name = std::env::var(CHOICE).ok()?;
        let chosen = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
        Some(*chosen.unwrap_or_else(|| panic!("{CHOICE}: there is no {name}")))
    };
    *CHOSEN.get_or_init(choose) == Some(mutant)
}

/// Whether the code that asks shall be wrong in this way: never, in this build.
#[cfg(not(feature = "mutants"))]
#[must_use]
#[inline(always)]
pub const fn is(_mutant: Mutant) -> bool {
    false
}
