//! Injects deliberate one-line defects into production code, to verify that the tests detect them.
//!
//! The simulator, or a test named here, must find each one. Without the `mutants` feature, which no release enables,
//! [`is`] is a constant `false` and the defects are compiled out. With it, the environment variable [`CHOICE`] selects
//! the mutant.

/// Environment variable that holds the name of the active [`Mutant`].
pub const CHOICE: &str = "CONCLAVE_MUTANT";

/// An injectable defect. Bare numbers in the comments are etcd issues about the same defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The log acknowledges writes before syncing them (14370).
    AckBeforeFsync,
    /// The applied index is written in a separate batch, after the effects (13766).
    AppliedOutsideBatch,
    /// A vote is sent before it is persisted.
    VoteBeforePersist,
    /// A leader serves reads without confirming its leadership.
    ReadWithoutQuorum,
    /// Changes that overflow the watch hub's queue are lost (17529).
    EventLost,
    /// A log that ends before its sync watermark is accepted.
    TrustShortLog,
    /// A log that is corrupt below its sync watermark is truncated there.
    CutAtRot,
    /// A duplicated forwarded proposal executes twice.
    DuplicateForward,
    /// A partial snapshot is accepted as complete.
    HalfArchive,
    /// Leases that expire on a deposed leader's clock are revoked under the next leader. Removes both guards, since
    /// either suffices: the driver proposes expiries only as leader, and apply accepts them only in the proposer's
    /// term.
    StaleExpiry,
    /// An expiry revokes a later lease with the same ID.
    ExpiryOfAnother,
    /// A member that lost its disk is admitted.
    EmptiedComesBack,
    /// A member with a corrupt log restarts it after its applied index, without contacting the leader.
    RecoversAlone,
    /// The apply loop answers a request with the result of one that had the same token before a restart.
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
    /// A write that waited for a leader, or was lost with one, is submitted although its call may have ended.
    EndedCallIsProposed,
    /// A first start takes a member that refuses the handshake for an absent one.
    RefusalCountsAsAbsence,
    /// A member that does not campaign reports its last leader for ever.
    SilentLeaderIsKept,
    /// One voter that is low on disk space stops writes in the whole cluster.
    OneFullDiskStopsAll,
    /// A member whose state differs from the majority's keeps serving clients.
    DivergedMemberServes,
    /// A member whose state differs from the majority's may be leader.
    DivergedMemberLeads,
    /// The hash check counts learners and read replicas as voters.
    NonVotersOutvote,
    /// A restart deletes the files that mark a store as damaged or diverged, if the store came from a snapshot.
    FenceLostAfterSnapshot,
    /// A voter waits for the snapshots of members without a vote.
    NonVotersKeepSnapshotSlots,
    /// A member without a vote raises NOSPACE or CORRUPT for the whole cluster.
    NonVoterRaisesAlarm,
    /// Forced recovery ignores members that are still running.
    RecoversBesideLiveCluster,
    /// A member whose connection has closed counts as alive.
    TransferToStopped,
    /// A learner is added as a voter.
    LearnerVotes,
    /// Raft accepts a membership change before the previous one takes effect.
    TwoChanges,
    /// Raft accepts a membership change before an entry of the leader's term commits (the 2015 bug in Raft's
    /// single-server changes).
    ChangeBeforeOwnTerm,
    /// A removed member is admitted.
    RemovedIsLetIn,
    /// A removed ID can be reused. raft-rs then attributes a delayed message from the old member to the new one
    /// (tikv/raft-rs 571).
    IdComesBack,
    /// A snapshot from another member omits the removed members.
    ArchiveForgetsRemoved,
    /// A renewal does not clear the lease's checkpoint.
    NoteStays,
    /// A renewal does not wait for a committed revocation of its lease to be applied.
    RenewalOvertakesRevoke,
    /// A member accepts a renewal from an earlier leader, although it has since learned of a later term.
    DeposedLeaderRenews,
    /// A renewal that waited for others is acknowledged without extending its lease.
    DeferredRenewalSkipped,
    /// The report of a broken stream overtakes a renewal that waits for others.
    BreakOvertakesRenewal,
    /// A restart loses active alarms.
    AlarmForgotten,
    /// A restarted ReadIndex round reuses the previous round's ID and accepts its response (20418).
    RoundNamedAgain,
    /// raft-rs commits an entry of an earlier term by counting its replicas (Raft paper, 5.4.2).
    OldTermCommits,
    /// Raft-rs votes for a candidate whose log is older (openraft 0.10.0-alpha.2).
    OlderLogWins,
    /// raft-rs installs a snapshot but keeps its old membership (databendlabs/openraft 1808).
    MembershipStays,
    /// A vote is persisted before its term.
    VoteApart,
    /// A failed sync is retried and trusted. The retry succeeds because the kernel has dropped the unwritten pages.
    SyncedAgain,
    /// A progress notification is sent on a stream whose watchers lag (15220).
    ProgressAhead,
    /// After a snapshot install, watchers receive their last events again (15271).
    WatchGoesBack,
    /// Watchers that share a chunk of history each receive it from its start (17247).
    EventTwice,
    /// A watch that begins at a revision which this member has not reached begins at the next one (20221).
    FutureIsNow,
    /// A compaction deletes the changes of its own revision, at which a watch may start (18089, 19179).
    DeleteLost,
    /// History is dropped before its compaction is durable. After a crash, members at the same revision return
    /// different hashes, or none (14685).
    HistoryGoesEarly,
    /// The log is truncated to the applied index instead of the flushed one, so a crash rolls the revision back
    /// (17780).
    LogGoesEarly,
    /// A transaction may read a compacted revision (18667). The read then stops the member, because a transaction must
    /// not fail midway.
    CompactedIsRead,
    /// A new leader assumes that leases have used up their TTL.
    LeaseEarly,
    /// A member that installs a snapshot misses that authentication is enabled (14571).
    AuthForgotten,
    /// Permissions are not checked while an alarm is active (22386).
    AlarmDropsAuth,
    /// Permissions are not checked in nested transactions.
    NestedUnasked,
    /// Requests with the same idempotency key and the same CRC32C count as the same request.
    WeakFingerprint,
    /// Members build the key-values of a response that no client of theirs waits for.
    ReplyOnEveryMember,
    /// A transaction that fits the decoder's recursion limit as a request exceeds it as a log entry.
    DeepTxnUnreadable,
    /// The log cannot store an entry that is larger than this member's segments.
    EntryExceedsSegment,
    /// Write permission suffices to obtain a key's previous value.
    PrevKvUnasked,
    /// Read permission on a key suffices to watch all later keys.
    FromKeyUnasked,
    /// A waiter is granted a lock although its lease has expired (11456).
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
    /// A ZooKeeper session's writes apply in log order, whatever their generation and sequence number.
    ZkWritesUnordered,
    /// A ZooKeeper session ends without deleting its ephemeral znodes.
    ZkEphemeralsOutliveSession,
    /// A ZooKeeper connection sends a reply before the watch events of the changes that it shows.
    ZkReplyBeforeEvent,
    /// A ZooKeeper read does not wait for its connection's earlier writes.
    ZkReadOvertakesWrite,
    /// A ZooKeeper connection keeps replying while it cannot renew its session.
    ZkReplyWithoutRenewal,
    /// The client library resends a possibly applied write to a server that cannot deduplicate it (as jetcd did). It is
    /// in `client/src/call.rs`.
    WriteSentAgain,
}

/// The test that must detect a mutant.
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
        Self::EndedCallIsProposed,
        Self::RefusalCountsAsAbsence,
        Self::SilentLeaderIsKept,
        Self::OneFullDiskStopsAll,
        Self::DivergedMemberServes,
        Self::DivergedMemberLeads,
        Self::NonVotersOutvote,
        Self::FenceLostAfterSnapshot,
        Self::NonVotersKeepSnapshotSlots,
        Self::NonVoterRaisesAlarm,
        Self::RecoversBesideLiveCluster,
        Self::TransferToStopped,
        Self::LearnerVotes,
        Self::TwoChanges,
        Self::ChangeBeforeOwnTerm,
        Self::RemovedIsLetIn,
        Self::IdComesBack,
        Self::ArchiveForgetsRemoved,
        Self::NoteStays,
        Self::RenewalOvertakesRevoke,
        Self::DeposedLeaderRenews,
        Self::DeferredRenewalSkipped,
        Self::BreakOvertakesRenewal,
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
        Self::ZkWritesUnordered,
        Self::ZkEphemeralsOutliveSession,
        Self::ZkReplyBeforeEvent,
        Self::ZkReadOvertakesWrite,
        Self::ZkReplyWithoutRenewal,
        Self::WriteSentAgain,
    ];

    /// Returns whether the mutant is in the copy of raft-rs made by `scripts/mutants.sh`, which selects it by name.
    #[must_use]
    pub const fn is_in_raft(self) -> bool {
        matches!(self, Self::OldTermCommits | Self::OlderLogWins | Self::MembershipStays)
    }

    #[must_use]
    pub fn found_by(self) -> Finder {
        let test = match self {
            Self::ShortLogRead => "raft::core::storage::tests::storage_matches_mem_storage",
            Self::ServesBeforeReplay => "tests::restarts::a_restarted_member_never_serves_an_older_state",
            Self::BootstrapsAgain => "tests::threads::a_directory_that_never_ran_listens_for_former_peers",
            Self::RefusalCountsAsAbsence => {
                "peer::tests::bootstrap::any_refusal_by_a_member_with_data_stops_a_first_start"
            }
            Self::SilentLeaderIsKept => "tests::failover::a_member_that_does_not_campaign_forgets_a_silent_leader",
            Self::LostProposalWaits => {
                "tests::failover::a_write_forwarded_to_a_dead_leader_commits_once_after_the_election"
            }
            Self::OneFullDiskStopsAll => "tests::failover::only_a_quorum_without_disk_space_stops_writes",
            Self::DivergedMemberServes => "runtime::readiness::tests::nothing_reopens_the_gate_of_a_diverged_member",
            Self::DivergedMemberLeads => "tests::failover::a_diverged_member_resigns_and_votes_but_never_leads",
            Self::NonVotersOutvote => "server::corruption::decision::tests::replicas_are_judged_but_never_decide",
            Self::FenceLostAfterSnapshot => "tests::replace::markers_last_as_long_as_their_store",
            Self::NonVotersKeepSnapshotSlots => "tests::snapshot_slots::a_voter_never_waits_for_other_roles",
            Self::RecoversBesideLiveCluster => {
                "startup::survivors::tests::an_open_peer_port_blocks_recovery_unless_it_hangs_up"
            }
            Self::TransferToStopped => "tests::failover::a_closed_connection_rules_a_successor_out_at_once",
            Self::AuthForgotten => "state::tests::install::install_updates_authentication_state",
            Self::AlarmDropsAuth | Self::NestedUnasked | Self::PrevKvUnasked => "state::tests::scripts::rights",
            Self::WeakFingerprint => "state::tests::idempotency::colliding_requests_are_refused",
            Self::ReplyOnEveryMember => "state::tests::replies::only_the_proposer_builds_a_reply",
            Self::DeepTxnUnreadable => "state::tests::nesting::every_decodable_txn_replays",
            Self::EntryExceedsSegment => "log::tests::entries_larger_than_a_segment_are_stored",
            Self::FromKeyUnasked => "tests::services::a_watch_needs_permission_for_its_entire_range",
            Self::RestoreSkipsIncrements => "tests::histories::restore_uses_increments_past_a_manual_backup",
            Self::PruneDeletesChainBase => "tests::histories::prune_keeps_the_base_of_a_live_chain",
            Self::ClusterIdIsHistory => "tests::histories::a_new_bootstrap_displaces_nothing",
            Self::ManifestBeforeVerify => "tests::stores::failed_verification_writes_no_manifest",
            Self::EnvironmentEndpointWins => "tests::stores::the_endpoint_flag_overrides_the_environment",
            Self::StoreRetriesEndEarly => "tests::stores::retries_outlast_throttling",
            Self::ForeignKeyBreaksListing => "tests::stores::listings_ignore_foreign_keys",
            Self::NonUtf8EnvironmentPanics => "tests::stores::non_utf8_variables_are_ignored",
            Self::WatchIgnoresRestore => "watch::continuity::tests::a_different_history_is_detected",
            Self::LockOfTheDead => "tests::wait_queue::a_waiter_with_a_revoked_lease_is_not_granted_the_lock",
            Self::CleanupDeletesGrantedKey => "tests::attempts::a_late_cancelled_attempt_keeps_the_holders_key",
            Self::WriteSentAgain => "call::tests::a_write_with_an_unknown_outcome_is_not_retried",
            Self::RoundNamedAgain => "tests::waiting::a_late_response_confirms_no_later_round",
            Self::DeposedLeaderRenews => "lease::forward::tests::a_response_from_an_earlier_leader_is_ignored",
            Self::BreakOvertakesRenewal => "lease::deferred::tests::an_urgent_query_takes_earlier_renewals_along",
            _ => return Finder::Simulator,
        };
        Finder::Test(test)
    }
}

/// Returns whether `mutant` is active.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is(mutant: Mutant) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<Mutant>> = std::sync::OnceLock::new();
    let choose = || {
        let name = std::env::var(CHOICE).ok().filter(|name| name != LEASE_LEAK)?;
        let chosen = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
        Some(*chosen.unwrap_or_else(|| panic!("{CHOICE}: there is no {name}")))
    };
    *CHOSEN.get_or_init(choose) == Some(mutant)
}

/// Returns whether `mutant` is active: always `false` in this build.
#[cfg(not(feature = "mutants"))]
#[must_use]
#[inline(always)]
pub const fn is(_mutant: Mutant) -> bool {
    false
}

/// The value of [`CHOICE`] that activates [`leak_for_lease`].
pub const LEASE_LEAK: &str = "LeaseLeak";

/// Leaks 100 bytes if [`LEASE_LEAK`] is chosen, which the ageing test must notice.
pub fn leak_for_lease() {
    static IS_CHOSEN: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    if cfg!(feature = "mutants")
        && *IS_CHOSEN.get_or_init(|| std::env::var(CHOICE).is_ok_and(|name| name == LEASE_LEAK))
    {
        std::hint::black_box(Box::leak(Box::new([1_u8; 100])));
    }
}
