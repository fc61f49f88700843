//! [`Handle`], the only async interface to a member. The API's handlers call it to write, read and get status.
//!
//! A write is checked here, encoded (`encode`) and given an estimated time to apply (`cost`). It then waits for its
//! result in the *mailbox*: the table of pending requests that each tokio runtime has. A read uses the *published
//! view*, the store as of the last applied batch. `leases`, `level`, `notes` and `zookeeper` add further methods.
//!
//! A proposal that exceeds the quota or the agreed [feature level](conclave_state::version) is rejected before it
//! reaches the log.
//!
//! # Why local reads are linearizable
//!
//! While this member leads and has no peers, [`Handle::linearizable`] returns the published view directly. Consider a
//! write acknowledged before the read began:
//!
//! - If this member acknowledged it, apply published a view containing it before responding, and views only advance.
//! - If another member did, that member won an election in a larger configuration. This member committed that
//!   configuration alone and applied it before voting, and the Raft thread disables local reads before sending a vote.
//! - If it was acknowledged before this member started, it precedes the current term's first entry, and local reads are
//!   enabled only once that entry is applied.
//!
//! Otherwise, reads share a ReadIndex round and wait for its index to be applied.
//!
//! # Invariants
//!
//! - Each waiter gets exactly one result or timeout, and never another's (`tests::mailboxes`, assertion in
//!   `take_slot`).

pub(crate) mod cost;
pub mod encode;
pub mod leases;
mod level;
pub mod mailbox;
pub mod notes;
pub(crate) mod timeout_error;
mod unconfirmed;
pub mod zookeeper;

use std::{
    future::pending,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_replica::{
    housekeeping::proposer,
    log::{LogEntry, ReadError},
    raft::{call::Interest, driver::TICK_MS, quorum_check::Survey},
};
use conclave_state::{
    alarm::{self, Alarm},
    auth::{Issued, TokenHash},
    error::Error,
    members,
    mvcc::{Published, ReadView},
    state, version,
    watch::Inbox,
};
use conclave_storage::{
    engine::{Engine, MemoryUse, Size},
    types::{LogIndex, MemberId},
};
use conclave_wire::conclave::raft::v1::{Caller, Note, command};
use prost::Message as _;
use tokio::sync::{oneshot, watch};

use self::mailbox::{Dispatcher, Load, Mailbox, Outcome, Urgency, Waiting};
use crate::{
    ProposalResult, Status,
    maintenance::{
        backup::{Backup, BackupFormat},
        space::Space,
    },
    runtime::{event::Event, queue::Queue, shared::Shared, stats::Stats, thread::stop_process},
};

/// Added to a proposal's deadline. The Raft stage discards a proposal that has found no leader in time, and reports
/// that it had no effect. The extra time lets that definite error arrive before a timeout, whose outcome is unknown.
const DISCARD_GRACE_MS: u64 = 5 * TICK_MS;

/// A generous bound on the bytes that the request ID, term and clock add to a command.
const HEADER_BYTES: usize = 128;

/// The value of `Handle::finalization_checked_s` before the first check.
const NEVER_CHECKED: u64 = u64::MAX;

/// Time and size limits for client proposals.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) max_request_bytes: usize,
    pub(super) proposal_timeout_ms: u64,
    pub(super) election_ms: u64,
}

/// Reads a batch of log entries from a half-open index range.
pub(super) type ReadLog = Arc<dyn Fn(LogIndex, LogIndex) -> Result<Vec<LogEntry>, ReadError> + Send + Sync>;

/// A handle to the member. Each tokio runtime that serves clients has one, with a mailbox that its clones share.
#[derive(Clone)]
pub struct Handle {
    mailbox: Arc<Mailbox>,
    pub(crate) shared: Arc<Shared>,
    events: Arc<Queue<Event>>,
    engine: Engine,
    log: ReadLog,
    limits: Limits,
    /// The agreed feature level when it was last read. The cluster's level never decreases, so an outdated value is
    /// still a valid lower bound.
    known_level: Arc<AtomicU32>,
    /// The second in which a proposal last checked whether the upgrade is finalized.
    finalization_checked_s: Arc<AtomicU64>,
    /// When [`Self::wait_for_first_level`] stops waiting. Its first call sets this for all later ones.
    level_deadline_ms: Arc<OnceLock<u64>>,
}

impl Handle {
    /// Creates a handle for the calling tokio runtime. The [`Dispatcher`] must run on the same runtime: it passes the
    /// mailbox's requests to the Raft stage, and their results to the waiters.
    ///
    /// Returns `None` if the member has too many mailboxes. Each request's token holds the number of its mailbox.
    pub(super) fn open(
        shared: &Arc<Shared>,
        events: &Arc<Queue<Event>>,
        engine: &Engine,
        log: ReadLog,
        limits: Limits,
    ) -> Option<(Self, Dispatcher)> {
        let mailbox = shared.open_mailbox()?;
        let clock = Arc::clone(shared);
        let now_ms = Arc::new(move || clock.now_ms());
        let dispatcher = Dispatcher::new(Arc::clone(&mailbox), Arc::clone(events), now_ms);
        let handle = Self {
            mailbox,
            shared: Arc::clone(shared),
            events: Arc::clone(events),
            engine: engine.clone(),
            log,
            limits,
            known_level: Arc::new(AtomicU32::new(1)),
            finalization_checked_s: Arc::new(AtomicU64::new(NEVER_CHECKED)),
            level_deadline_ms: Arc::default(),
        };
        Some((handle, dispatcher))
    }

    fn deadline_ms(&self) -> u64 {
        self.shared.coarse_ms() + self.limits.proposal_timeout_ms
    }

    /// Proposes a command and waits for its result. `idempotency` is the client's key, or empty. Dropping the future
    /// withdraws the command, unless it is in a log or on its way to the leader.
    ///
    /// # Errors
    /// Returns the command's error. `NoSpace`, `NoSpaceToDelete`, `NotCapable`, `RequestTooLarge`, `RequestTooManyRequests`,
    /// `ContextDeadlineExceeded`, `NoLeader`, `LeaderChanged` and `Stopped` mean that it has no effect. After a timeout
    /// error the outcome is unknown.
    pub async fn propose(&self, command: command::Kind, idempotency: Bytes) -> Result<ProposalResult, Error> {
        self.propose_for(None, command, idempotency).await
    }

    /// Like [`Handle::propose`], but checks `caller`'s permissions at apply time. With authentication enabled, `None`
    /// has no permissions.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub fn propose_for(
        &self,
        caller: Option<Caller>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> impl Future<Output = Result<ProposalResult, Error>> {
        self.propose_noted(caller, None, command, idempotency)
    }

    /// Like [`Handle::propose_noted`], for a task that outlives its call. Tries to withdraw the command once
    /// `call_ended` completes, but still reports the outcome.
    ///
    /// # Errors
    /// `Canceled` if the command was withdrawn, or as for [`Handle::propose`].
    pub async fn propose_until(
        &self,
        call_ended: impl Future<Output = ()>,
        caller: Option<Caller>,
        note: Option<Box<Note>>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> Result<ProposalResult, Error> {
        let state::Properties { level: required_level, cost: quota_bytes, .. } = state::Properties::of(&command);
        // `has_level` and `wait_for_first_level` are rarely needed. They are boxed to keep this future small, and
        // `is_at_level` is tested first to avoid that allocation.
        if !self.is_at_level(required_level) && !Box::pin(self.has_level(required_level)).await {
            return Err(if required_level > version::LAST_AUTOMATIC_LEVEL {
                Error::UpgradeNotFinalized
            } else {
                Error::NotCapable
            });
        }

        // The level also decides how idempotent requests are hashed, and how large an entry may be.
        let depends_on_level = !idempotency.is_empty() || quota_bytes > encode::LEVEL_1_ENTRY_BYTES as u64;
        if depends_on_level && !self.is_at_level(state::SHA256_LEVEL) {
            Box::pin(self.wait_for_first_level()).await;
        }

        self.check_quota(quota_bytes).await?;
        if self.shared.deletions.needs_measuring() {
            Box::pin(self.check_deletions(&command)).await?;
        }
        self.propose_unchecked(call_ended, caller, note, command, idempotency).await
    }

    /// Completes when an entry has been applied since the last call. Only one task of a member may use this.
    pub async fn applied_more(&self) {
        self.shared.applied_more.notified().await;
    }

    /// Rejects a request that exceeds the quota. As in etcd, the alarm is raised first, so that the rejected client
    /// sees it.
    async fn check_quota(&self, quota_bytes: u64) -> Result<(), Error> {
        let Err(alarm) = self.charge_quota(quota_bytes) else { return Ok(()) };
        if let Some(pending_alarm) = self.submit_alarm(alarm) {
            pending_alarm.await;
        }
        Err(Error::NoSpace)
    }

    /// Counts a request against the quota. If the store has no space for it, returns the alarm to raise instead.
    fn charge_quota(&self, quota_bytes: u64) -> Result<(), Alarm> {
        let shared = &self.shared;
        if quota_bytes == 0 {
            return Ok(());
        }
        // With other voters, the leader decides whether too many disks are full.
        if shared.space.is_low() && shared.is_sole() {
            return Err(Alarm::DISKS_FULL);
        }

        if shared.quota.admits(quota_bytes, || self.engine.logical_bytes()) {
            return Ok(());
        }
        // A write may exceed the quota for a while, if a compaction is under way to reclaim overwritten ZooKeeper data.
        if self.try_overdraw_quota(quota_bytes) {
            return Ok(());
        }
        shared.quota.record_refusal(quota_bytes);
        Err(Alarm { kind: alarm::Kind::NO_SPACE, member: shared.identity.member })
    }

    /// Proposes an alarm unless it is active or this member has no vote. Ignores failure, since the request that caused
    /// it is rejected either way.
    fn submit_alarm(&self, alarm: Alarm) -> Option<Waiting> {
        if !self.shared.may_raise_alarms() || self.alarms().contains(&alarm) {
            return None;
        }
        self.submit(None, None, proposer::raise(alarm), Bytes::new()).ok()
    }

    /// Like [`Self::propose_until`], without checking the command's feature level or the quota.
    async fn propose_unchecked(
        &self,
        call_ended: impl Future<Output = ()>,
        caller: Option<Caller>,
        note: Option<Box<Note>>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> Result<ProposalResult, Error> {
        let shared = &self.shared;
        let started_ms = shared.coarse_ms();
        let mut waiting = self.submit(caller, note, command, idempotency)?;
        let outcome = tokio::select! {
            biased;
            outcome = &mut waiting => outcome,
            () = call_ended => {
                // Ask the Raft stage to withdraw the command. It may be too late for that, so wait for the outcome.
                waiting.set_interest(Interest::Ended);
                waiting.await
            }
        };
        match outcome {
            Outcome::Response(Err(Error::Timeout)) => {
                Stats::add(&shared.stats.proposals_failed, 1);
                Err(shared.timeout_error(started_ms, self.limits.election_ms))
            }
            Outcome::Response(response) => response,
            Outcome::Read(_) | Outcome::Lease(_) => unreachable!("a proposal slot receives a proposal result"),
        }
    }

    /// Queues a proposal. An error means that nothing was proposed.
    fn submit(
        &self,
        caller: Option<Caller>,
        note: Option<Box<Note>>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> Result<Waiting, Error> {
        let shared = &self.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped);
        }
        let urgency = if state::Properties::of(&command).urgent { Urgency::Urgent } else { Urgency::Bulk };
        if urgency == Urgency::Bulk && shared.apply_trails_by() > conclave_replica::raft::request::MAX_IN_FLIGHT as u64
        {
            return Err(Error::RequestTooManyRequests);
        }

        let mut entry = shared.entry(shared.term(), idempotency, command);
        let mut size = entry.encoded_len();
        if size > self.limits.max_request_bytes + HEADER_BYTES {
            return Err(Error::RequestTooLarge);
        }
        // The caller is added only now, so it does not count against the request's size limit.
        if let Some(caller) = caller {
            entry.header.as_mut().expect("encode::entry makes a header").caller = Some(caller);
            size = entry.encoded_len();
        }
        // This rejects an entry that some member could not store or decode.
        encode::fit_to_cluster(&mut entry, size, |level| self.is_at_level(level))?;
        let size = notes::attach(&mut entry, size, note);
        // Once an upgrade is finalized, every entry requires the cluster's level, so that a member of an earlier
        // version stops at the next write. Such a member checks the cluster's level only when it starts. Several could
        // otherwise join, look healthy, and then stop together at the first use of a new feature.
        if let Some(level) = self.finalized_level() {
            let header = entry.header.as_mut().expect("encode::entry makes a header");
            header.required_level = header.required_level.max(level);
        }

        let command = entry.command.as_ref().and_then(|command| command.kind.as_ref());
        // An expensive write waits for its client's turn. The demand is its estimated time to apply.
        let demand = command.and_then(|command| cost::demand(command, size, &shared.published));
        self.mailbox.propose(size, urgency, demand, self.deadline_ms() + DISCARD_GRACE_MS, |token| {
            let header = entry.header.as_mut().expect("encode::entry makes a header");
            header.request_id.as_mut().expect("encode::entry makes a request id").sequence = token.0;
            Bytes::from(entry.encode_to_vec())
        })
    }

    /// Looks up an authentication token. `hash` is the hash of the token's first half, and `index` is the log index in
    /// its second half. Returns `None` if this member does not know the token.
    #[must_use]
    #[inline]
    pub fn use_token(&self, hash: &TokenHash, index: LogIndex) -> Option<Issued> {
        self.shared.use_token(hash, index)
    }

    /// Returns whether this member was cut off from the cluster at some time during a request that began `age` ago. If
    /// so, the request must not propose anything.
    ///
    /// For example, a request to write `a` waits here during a partition. Its client gives up, unnoticed by this
    /// member, and writes `b` through another member. Proposing `a` after the partition would overwrite the newer
    /// value. A short loss of contact does not count.
    #[must_use]
    pub fn may_be_overtaken(&self, age: Duration) -> bool {
        let started_ms = self.shared.now_ms().saturating_sub(age.as_millis() as u64);
        started_ms < self.shared.calls_overtaken_before_ms.load(Relaxed)
    }

    /// Returns a random number from the member's `Host`, so that a simulated run can be repeated.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.shared.host.random()
    }

    /// Returns a view that includes every write acknowledged before the call. See the module documentation.
    ///
    /// # Errors
    /// `Timeout` if no leader was confirmed in time, `RequestTooManyRequests` or `Stopped`.
    pub async fn linearizable(&self) -> Result<Arc<ReadView>, Error> {
        if !self.shared.reads_are_local() {
            self.confirm_read_index().await?;
        }
        Ok(self.read_view())
    }

    /// Joins the next ReadIndex round, and waits until this member has applied the index that it confirms.
    async fn confirm_read_index(&self) -> Result<(), Error> {
        if self.shared.is_stopping() {
            return Err(Error::Stopped);
        }
        match self.mailbox.read(self.deadline_ms())?.await {
            Outcome::Read(outcome) => outcome,
            Outcome::Response(_) | Outcome::Lease(_) => unreachable!("a read slot receives only a read result"),
        }
    }

    #[must_use]
    #[inline]
    pub fn compaction_hashes(&self) -> Arc<crate::maintenance::compaction_hashes::CompactionHashes> {
        Arc::clone(&self.shared.compaction_hashes)
    }

    /// Returns the slot holding the latest view, for reads that finish on another thread.
    #[must_use]
    #[inline]
    pub fn published(&self) -> &Published {
        &self.shared.published
    }

    /// Starts a backup of the published state, streamed as fast as the caller reads.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if too many backups are running.
    pub fn backup(&self, format: BackupFormat) -> Result<Backup, Error> {
        Backup::begin(&self.shared, format, self.size().in_use).ok_or(Error::RequestTooManyRequests)
    }

    /// Whether a full quota or disk has stopped writes, or is about to.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.shared.quota.is_tight() || self.shared.space.is_low() || self.shared.has_space_alarm()
    }

    /// Call this after dropping a view that was held for long.
    pub fn reclaim_released_view(&self) {
        self.shared.reclaim_released_view();
    }

    /// Reads applied entries from `first` through `last`, up to a few megabytes, and retains the following log for a
    /// while. Returns `None` if `first` is not in the log. Blocks.
    #[must_use]
    pub fn entries(&self, first: LogIndex, last: LogIndex) -> Option<Vec<LogEntry>> {
        let read = |from, to| match (self.log)(from, to) {
            Ok(entries) => Some(entries),
            Err(ReadError::Truncated | ReadError::Unavailable) => None,
            Err(failed) => stop_process(failed),
        };
        if first > last {
            return None;
        }

        // The caller is a backup that continues from `first`, an entry that it already has. Each read is limited in
        // bytes, so a single read could return only a large `first`, and the backup would never advance.
        let mut entries = read(first, first.next())?;
        entries.extend(read(first.next(), last.next())?);
        self.shared.record_backup_read(first);
        Some(entries)
    }

    /// Returns the latest local view, which may be stale.
    #[must_use]
    #[inline]
    pub fn read_view(&self) -> Arc<ReadView> {
        self.shared.published.load_full()
    }

    #[must_use]
    #[inline]
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    #[must_use]
    #[inline]
    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    #[must_use]
    #[inline]
    pub fn throttle(&self) -> &conclave_replica::throttle::Throttle {
        &self.shared.throttle
    }

    /// Whether clients may be served.
    #[must_use]
    #[inline]
    pub fn readiness(&self) -> &crate::runtime::readiness::ReadinessGate {
        &self.shared.readiness
    }

    /// Proposals that were made and not answered.
    #[must_use]
    #[inline]
    pub fn proposals_pending(&self) -> usize {
        self.shared.in_flight.proposals()
    }

    /// Returns the remaining capacity for client proposals.
    #[must_use]
    #[inline]
    pub fn write_capacity(&self) -> Load {
        self.shared.in_flight.free(Urgency::Bulk)
    }

    /// Returns the disk space figures.
    #[must_use]
    #[inline]
    pub fn space(&self) -> Space {
        self.shared.space.read()
    }

    /// Returns how long a peer has been continuously connected, or `None` if it is disconnected.
    #[must_use]
    pub fn connected_for(&self, member: MemberId) -> Option<Duration> {
        let all = self.shared.stats.traffic();
        let (_, traffic) = all.into_iter().find(|(other, _)| *other == member)?;
        traffic.connected_for()
    }

    /// Returns the leader's recent view of each member's progress.
    ///
    /// # Errors
    /// `NotLeader`.
    #[inline]
    pub fn progress(&self) -> Result<Survey, Error> {
        self.shared.progress().ok_or(Error::NotLeader)
    }

    /// Returns the last entry that has been committed for so long that every healthy member has it.
    #[must_use]
    pub fn due_index(&self) -> LogIndex {
        LogIndex(self.shared.due.load(Relaxed))
    }

    /// Returns whether this member is rejecting clients before a shutdown.
    #[must_use]
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.shared.is_draining()
    }

    /// Subscribes to changes of [`Handle::is_draining`].
    #[must_use]
    #[inline]
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.shared.draining()
    }

    /// Bytes of the store.
    #[must_use]
    #[inline]
    pub fn size(&self) -> Size {
        self.engine.size()
    }

    /// The store's size as of the last second, which costs nothing to read. It is unknown just after the start.
    #[must_use]
    pub fn recent_size(&self) -> Option<u64> {
        self.shared.quota.measured()
    }

    /// The memory that the store holds.
    #[must_use]
    pub fn store_memory(&self) -> MemoryUse {
        self.engine.memory_use()
    }

    /// The size as the quota counts it. etcd's status fields and metrics report this one, because tools compare them with the quota.
    #[must_use]
    pub fn logical_size(&self) -> Size {
        let physical = self.size();
        let logical = self.engine.logical_bytes();
        // The share that is in use is taken from the physical size.
        let in_use = u128::from(logical) * u128::from(physical.in_use) / u128::from(physical.on_disk.max(1));
        Size { on_disk: logical, in_use: u64::try_from(in_use).unwrap_or(logical) }
    }

    /// Returns the cluster's storage quota in bytes, which overrides this member's flag. Negative means no limit.
    #[must_use]
    pub fn storage_quota(&self) -> Option<i64> {
        conclave_state::quotas::storage::get(&self.read_view().view).map(i64::from)
    }

    /// Returns the active alarms, as of this member's applied index.
    #[must_use]
    #[inline]
    pub fn alarms(&self) -> Vec<Alarm> {
        alarm::all(&self.read_view().view)
    }

    /// Raises the CORRUPT alarm for a member, or for ID 0 if the member is unknown.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn report_corrupt(&self, member: MemberId) -> Result<(), Error> {
        let alarm = Alarm { kind: alarm::Kind::CORRUPT, member };
        self.propose_unchecked(pending(), None, None, proposer::raise(alarm), Bytes::new()).await.map(drop)
    }

    #[must_use]
    #[inline]
    pub fn watch_inbox(&self) -> &Inbox {
        &self.shared.watch_inbox
    }

    /// Rejects clients, transfers leadership and flushes the state. Waits a limited time for the transfer. With `undo`,
    /// resumes serving clients instead.
    pub async fn drain(&self, undo: bool) {
        self.shared.set_draining(!undo);
        if undo {
            return;
        }
        if self.shared.leading() && !self.shared.is_sole() {
            self.events.push(Event::StepDown);
            self.wait_for_transfer(|| !self.shared.leading() && self.shared.has_leader()).await;
        }

        let engine = self.engine.clone();
        // A flush blocks on the disk and must not stall this runtime.
        let flushed = tokio::task::spawn_blocking(move || engine.flush()).await;
        if let Err(error) = flushed {
            tracing::error!(target: "conclave", %error, "flush failed while draining");
        }
    }

    /// Rewrites the store, and returns once its unused space is free. The work continues if the future is dropped.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn defragment(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let request = shared.reclaim.request_full_compaction();
        while !shared.reclaim.is_done(request) {
            if shared.is_stopping() {
                return Err(Error::Stopped);
            }
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
        Ok(())
    }

    /// Transfers leadership to `to` and waits until it leads. Rejects a member that cannot take over immediately, since
    /// the cluster stalls during a transfer.
    ///
    /// # Errors
    ///
    /// - `NotLeader` if this member does not lead.
    /// - `BadLeaderTransferee` if `to` is not a voter or has never joined.
    /// - `Unhealthy` if it is unresponsive or lags too far.
    /// - `TimeoutLeaderTransfer` if it does not lead after Raft has aborted the transfer.
    pub async fn move_leader(&self, to: MemberId) -> Result<(), Error> {
        let status = self.status();
        if status.leader != Some(status.member) {
            return Err(Error::NotLeader);
        }
        let target = members::get(&self.read_view().view, to);
        if target.is_none_or(|member| !member.votes()) {
            return Err(Error::BadLeaderTransferee);
        }
        if to == status.member {
            return Ok(());
        }

        let started_ms = self.shared.now_ms();
        loop {
            let (response, response_rx) = oneshot::channel();
            self.events.push(Event::TransferLeader(to, response));
            let Err(error) = response_rx.await.map_err(|_| Error::Stopped)? else { break };
            let is_down = |survey: Survey| survey.members.iter().any(|member| member.id == to && !member.alive);
            let may_pass_soon = match error {
                // The member table lists `to` as a voter, and Raft is about to receive that change.
                Error::BadLeaderTransferee => true,
                // A new leader has yet to learn how much of the log `to` has.
                Error::Unhealthy => !self.shared.progress().is_some_and(is_down),
                _ => false,
            };
            if !may_pass_soon || self.shared.now_ms() >= started_ms + self.limits.election_ms {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }

        let has_moved = self.wait_for_transfer(|| self.status().leader == Some(to)).await;
        if has_moved { Ok(()) } else { Err(Error::TimeoutLeaderTransfer) }
    }

    /// Waits until a leadership transfer is done. Returns false if it was aborted, or exceeds the request timeout.
    async fn wait_for_transfer(&self, is_done: impl Fn() -> bool) -> bool {
        let started_ms = self.shared.now_ms();
        let mut last_active_ms = started_ms;
        while !is_done() {
            let now_ms = self.shared.now_ms();
            if self.shared.is_changing_leader() || !self.shared.has_leader() {
                last_active_ms = now_ms;
            }

            let is_aborted = now_ms >= last_active_ms + self.limits.election_ms;
            if is_aborted || now_ms >= started_ms + self.limits.proposal_timeout_ms {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
        true
    }
}
