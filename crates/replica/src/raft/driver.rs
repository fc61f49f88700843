//! Drives Raft one step at a time, turning inputs into effects. Uses no thread, clock or disk.
//!
//! The Raft thread, or the simulator, passes the waiting [`Input`]s to [`Driver::drive`] and executes the [`Effects`]
//! that it returns. That is one *step*, which has four phases:
//!
//! 1. Handle each input (`input`, `peer_messages`).
//! 2. Submit the waiting requests: proposals, membership changes, lease queries and reads.
//! 3. Sort the output of [`Core`], the wrapper around raft-rs, into work for the network, the log and apply (`output`).
//! 4. Report the resulting status (`status`).
//!
//! A *round* is one ReadIndex exchange, in which a quorum confirms that the leader still leads. A *lease query* asks
//! the leader to renew a lease or to report its remaining time.

mod deferred_commits;
mod disk_space;
mod effects;
mod health;
mod input;
mod leases;
mod membership;
mod output;
mod peer_messages;
mod propose;
mod recovery;
mod replay;
mod slow_disk;
mod status;
mod steps;
mod transfer;

use std::collections::VecDeque;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};

use self::{
    deferred_commits::DeferredCommits, disk_space::DiskSpace, health::HealthMonitor, output::TermSyncBarrier,
    propose::StepProposals, recovery::RecoveryRequests, replay::ReplayTarget, slow_disk::SlowDisk, steps::StepNumbers,
    transfer::Transfer,
};
use super::{
    batching::ProposalBatcher,
    catch_up::{DeferredAppends, Followers, SnapshotInstall},
    conf_changes::Changes,
    core::{Core, CoreConfig, FeedConfig, RaftStart, RaftStartError, RaftStatus},
    links::Links,
    proposals::Proposals,
    reads::Reads,
};
use crate::{
    lease::forward::{LeaseQueries, fresh_ms},
    log::{HardState, LogReader},
};

pub use self::{
    effects::{ConfirmedReads, Effects, Held, Persist},
    health::{Health, lag_limit_ms},
    input::Input,
    recovery::RecoveryTarget,
    replay::Replay,
};
pub use super::call::Proposal;

/// Interval between [`Input::Tick`] events.
pub const TICK_MS: u64 = 10;

/// Election options.
#[derive(Clone, Copy, Debug)]
pub struct Elections {
    /// Starts the first election almost one timeout sooner.
    pub early: bool,
    /// Enables PreVote (Raft thesis, 9.6). Without it, a member returning from a partition has a higher term and forces
    /// a new election.
    pub pre_vote: bool,
}

/// Settings of a [`Driver`].
#[derive(Clone, Copy, Debug)]
pub struct DriverConfig {
    pub member: MemberId,
    /// A random ID of this process, which distinguishes its requests from those before a restart.
    pub boot: u64,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    /// How long a client waits for a proposal. One that finds no leader in this time is dropped.
    pub proposal_timeout_ms: u64,
    /// Limits on catching up followers from memory and from disk.
    pub feed: FeedConfig,
    pub elections: Elections,
    /// Decides the election timeouts.
    pub seed: u64,
}

/// Drives one member's Raft instance.
pub struct Driver<Io: LogIo> {
    member: MemberId,
    core: Core<Io>,
    /// A copy of Raft's status, as of the last `refresh_status`. Between steps, it is current.
    raft_status: RaftStatus,
    /// Raft may have dropped the open round. `refresh_status` sets this when the leadership changes, and
    /// `start_read_round` clears it. If it is set at the end of a step, another step follows at once.
    must_retry_reads: bool,
    /// While this member leads: the index of an early entry of its own term, and so above all entries of earlier terms.
    own_term_index: LogIndex,

    // Requests that wait for Raft or for a leader.
    proposals: Proposals,
    batcher: ProposalBatcher,
    queued_changes: Changes,
    reads: Reads,
    lease_queries: LeaseQueries,
    recoveries: RecoveryRequests,
    /// The last token issued for a lease query or recovery round.
    last_query_token: u64,

    // Progress of the log.
    steps: StepNumbers,
    /// Remembers which step writes the latest term to disk.
    term_barrier: TermSyncBarrier,
    /// A commit index that is not worth a sync of its own. It is written with the next batch.
    unwritten_hard_state: Option<HardState>,
    deferred_appends: DeferredAppends,

    // Progress of apply.
    deferred_commits: DeferredCommits,
    applied: LogIndex,
    /// The applied index last reported to Raft.
    reported_applied: LogIndex,
    /// Committed membership changes whose outcome apply has yet to report.
    applying_changes: VecDeque<LogIndex>,
    snapshot_install: SnapshotInstall,
    /// The entry that this member must apply before it serves clients. `None` once it is reached.
    replay_target: Option<ReplayTarget>,

    // Health of this member and its peers.
    health: HealthMonitor,
    links: Links,
    connected_since_ms: Option<u64>,
    followers: Followers,
    slow_disk: SlowDisk,
    space: DiskSpace,
    transfer: Transfer,
}

impl<Io: LogIo> Driver<Io> {
    /// Creates a driver. A sole voter campaigns immediately.
    ///
    /// # Errors
    /// Fails if Raft cannot start from the state on disk.
    pub fn new(config: DriverConfig, start: &RaftStart, reader: LogReader<Io>) -> Result<Self, RaftStartError> {
        let ticks = |ms: u64| usize::try_from(ms.div_ceil(TICK_MS)).map_err(|_| RaftStartError::IntervalTooLong(ms));
        let core_config = CoreConfig {
            member: config.member,
            heartbeat_ticks: ticks(config.heartbeat_ms)?,
            election_ticks: ticks(config.election_ms)?,
            pre_vote: config.elections.pre_vote,
            feed: config.feed,
            seed: config.seed,
        };
        let mut core = Core::new(core_config, start, reader)?;

        let last_entry = (core.last_index(), core.term_at(core.last_index()));
        if core.raft_status().sole {
            core.campaign();
        } else if config.elections.early && config.elections.pre_vote {
            // Without PreVote, an early campaign would raise the term and depose a working leader.
            core.shorten_first_election();
        }

        let DriverConfig { member, boot: boot_id, proposal_timeout_ms: timeout_ms, election_ms, heartbeat_ms, .. } =
            config;
        Ok(Self {
            core,
            reads: Reads::new(member, boot_id, timeout_ms, fresh_ms(election_ms)),
            proposals: Proposals::new(member, boot_id, start.boot_count, timeout_ms, election_ms),
            lease_queries: LeaseQueries::new(boot_id, timeout_ms, fresh_ms(election_ms)),
            health: HealthMonitor::new(election_ms),
            links: Links::new(heartbeat_ms, election_ms),
            member,
            raft_status: RaftStatus::default(),
            must_retry_reads: false,
            connected_since_ms: None,
            last_query_token: 0,
            own_term_index: LogIndex(0),
            applied: start.applied,
            reported_applied: start.applied,
            queued_changes: Changes::new(timeout_ms),
            applying_changes: VecDeque::new(),
            deferred_commits: DeferredCommits::default(),
            unwritten_hard_state: None,
            snapshot_install: SnapshotInstall::default(),
            deferred_appends: DeferredAppends::default(),
            followers: Followers::default(),
            recoveries: RecoveryRequests::new(timeout_ms),
            batcher: ProposalBatcher::default(),
            slow_disk: SlowDisk::new(heartbeat_ms, election_ms),
            space: DiskSpace::new(election_ms),
            transfer: Transfer::new(heartbeat_ms, election_ms),
            steps: StepNumbers::default(),
            term_barrier: TermSyncBarrier::default(),
            replay_target: Some(ReplayTarget::new(last_entry, election_ms)),
        })
    }

    /// Runs one step and returns its effects. `now_ms` must not decrease.
    pub fn drive(&mut self, now_ms: u64, inputs: impl IntoIterator<Item = Input>) -> Effects {
        let mut effects = Effects::default();
        let mut proposals = StepProposals::default();
        for input in inputs {
            self.handle_input(now_ms, input, &mut proposals, &mut effects);
        }
        self.resume_deferred_appends();

        // Submit requests after all inputs, so that they form one batch and go to the latest known leader.
        self.propose(now_ms, proposals, &mut effects);
        self.propose_next_change(now_ms, &mut effects);
        self.send_lease_queries(now_ms, &mut effects);
        self.refresh_status();
        self.start_read_round(now_ms, &mut effects);

        // Sort Raft's output into work for the network, the log and apply.
        if let Some(ready) = self.core.take_output() {
            self.handle_ready(now_ms, ready, &mut effects);
        }
        effects.committed = self.deferred_commits.release(self.steps.durable);

        // The committed entries can show that a proposal was lost with its leader. The next step submits it again.
        let lost = self.proposals.take_lost_for_retry(now_ms, &effects.committed, &mut effects.rejected);
        let must_retry_proposals = !lost.is_empty();
        self.proposals.park(now_ms, lost, &mut effects.rejected);

        // Taking the output may have advanced the commit index, which is part of the status.
        self.refresh_status();
        effects.raft_status = self.raft_status;
        effects.local_reads_from = self.local_reads_from();
        if self.detect_slow_disk(now_ms) {
            effects.too_slow = self.transfer_leadership(now_ms);
        }
        effects.replay = self.replay(now_ms);
        effects.install = self.snapshot_install.take_install();
        effects.wants_snapshot = self.core.take_snapshot_requests();
        effects.fetch = self.core.take_fetches();
        effects.connected_since_ms = self.connected_since_ms;
        let awaits_batch = self.raft_status.leading && effects.next_step_ms.is_some();
        effects.awaits_apply = awaits_batch || effects.replay != Replay::Done || !self.deferred_appends.is_empty();
        effects.more = self.core.has_more() || self.must_retry_reads || must_retry_proposals;
        effects
    }

    /// Starts a round for the waiting reads if one is due, or repeats a round that Raft may have dropped.
    fn start_read_round(&mut self, now_ms: u64, effects: &mut Effects) {
        let must_retry = std::mem::take(&mut self.must_retry_reads);
        if let Some(context) = self.reads.begin(now_ms, must_retry, &mut effects.expired_reads) {
            self.core.read_index(context);
        }
    }
}
