//! [`Shared`], the state through which a member's threads and request handlers communicate.
//!
//! A member runs as *stages*, such as Raft, log and apply, each on its own thread. They and every `Handle` hold the
//! same `Arc<Shared>`, which has two main jobs:
//!
//! - It publishes status. One stage writes a value, such as the leader or the applied index, and the others read it.
//!   The fields are grouped by writer or purpose.
//! - It routes results to waiting requests. Each tokio runtime has a *mailbox*, its table of pending requests, and a
//!   [`RequestToken`] names the mailbox and the slot of a request ([`Shared::deliver`]).
//!
//! Times ending in `_ms` count from the start of this member.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release, SeqCst},
        },
    },
    time::Instant,
};

use bytes::Bytes;
use conclave_replica::{
    host::Host,
    housekeeping::quota::Quota,
    lease::{
        deferred::DeferredRenewals,
        lessor::Lessor,
        pending_queries::{AddressedResponse, PendingLeaseQueries},
    },
    raft::{
        core::RaftStatus,
        driver::{ConfirmedReads, Health},
        quorum_check::Survey,
        request::{LEASE_QUERY_RUNTIME, RequestToken},
    },
    throttle::{Throttle, ThrottleRates},
};
use conclave_state::{
    auth::{Issued, TokenHash, Tokens},
    error::Error,
    members,
    mvcc::Published,
    watch::{Hub, Inbox},
};
use conclave_storage::{
    sync::lock,
    types::{LogIndex, MemberId, Term},
};
use conclave_wire::conclave::raft::v1::{Entry, command};
use tokio::sync::{Notify, watch};

use super::{
    event::Event, identity::Identity, queue::Queue, readiness::ReadinessGate, reclaim_signals::ReclaimSignals,
    revocations::RevocationFeed, stats::Stats, znode_subscriber::Subscriber,
};
use crate::{
    Status,
    handle::{
        encode,
        mailbox::{InFlight, Mailbox, Outcome},
        timeout_error::{LeaderTimes, timeout_error},
    },
    maintenance::{
        compaction_hashes::CompactionHashes,
        findings::Findings,
        space::{SpaceStatus, deletions::Deletions},
    },
    peers::{membership::MemberListPublisher, transport::Transport},
    snapshot::sessions::OpenSnapshots,
    stages::prefetch::Prefetcher,
    timeline_feed::TimelineFeed,
};

/// An unreachable index, which disables local reads.
const NO_LOCAL_READS: u64 = u64::MAX;
/// Marks an unset time.
const NEVER: u64 = u64::MAX;

/// How long the log is retained for an inactive backup, whose process may be restarting or whose object store may be
/// down.
const BACKUP_LOG_RETENTION_MS: u64 = 600_000;

/// Everything that more than one stage or handle of a member uses.
pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) host: Host,
    pub(crate) stats: Arc<Stats>,
    /// The directory for temporary files.
    pub(crate) temp_dir: PathBuf,
    started: Instant,
    /// Written by the Raft stage at each tick: precise enough for deadlines of seconds, and free to read.
    coarse_ms: AtomicU64,

    // Inputs of the stages.
    pub(crate) raft_events: Arc<Queue<Event>>,
    pub(crate) watch_inbox: Arc<Inbox>,
    /// The watch stage's state, through which apply delivers small changes itself. Set once the watch thread runs.
    pub(crate) hub: OnceLock<Weak<Mutex<Hub>>>,
    pub(crate) reclaim: ReclaimSignals,
    pub(crate) prefetcher: Arc<Prefetcher>,

    // Requests that wait for a result.
    mailboxes: RwLock<Vec<Arc<Mailbox>>>,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) deferred_renewals: DeferredRenewals,
    pub(crate) pending_queries: PendingLeaseQueries,
    /// Confirmed reads whose index is not applied yet.
    read_waits: Mutex<Vec<ConfirmedReads>>,

    // Published by the Raft stage.
    /// The leader's ID, or 0 if none is known.
    leader: AtomicU64,
    term: AtomicU64,
    leading: AtomicBool,
    voter: AtomicBool,
    /// Whether this member is the only voter.
    sole: AtomicBool,
    committed: AtomicU64,
    /// See [`Health::due`].
    pub(crate) due: AtomicU64,
    changing_leader: AtomicBool,
    /// Reads need no ReadIndex round once this index is applied.
    local_reads_from: AtomicU64,
    /// When this member learned of the current or last leader, or [`NEVER`]. This and the next two fields let a request
    /// that timed out name the likely cause.
    elected_ms: AtomicU64,
    /// Since when no leader has been known, or [`NEVER`] while there is a leader.
    lost_ms: AtomicU64,
    /// Since when this member has been connected to the leader, or to a quorum if it is the leader itself. [`NEVER`]
    /// while disconnected.
    connected_since_ms: AtomicU64,
    /// A call that began before this time has waited through a partition, and must not propose: its client may have
    /// written through another member since. Stored before reads are confirmed, so that a call sees it on waking.
    pub(crate) calls_overtaken_before_ms: AtomicU64,
    /// On the leader, a recent copy of each member's progress.
    progress: Mutex<Option<Survey>>,

    // Published by the apply stage.
    /// The latest view of the store, for reads.
    pub(crate) published: Published,
    applied: AtomicU64,
    /// Wakes one task when the applied index advances: the task that keeps the registry's catalog current.
    pub(crate) applied_more: Notify,
    /// Set while the driver wants a step as soon as apply advances (`Effects::awaits_apply`).
    pub(crate) raft_awaits_apply: AtomicBool,
    pub(crate) member_list: Arc<MemberListPublisher>,
    read_replica: AtomicBool,
    /// The lease timers, which run only on the leader.
    pub(crate) lessor: Lessor,
    pub(crate) revocations: RevocationFeed,
    pub(crate) znode_subscriber: OnceLock<Arc<dyn Subscriber>>,
    /// `None` if the timeline is off.
    pub(crate) timeline: Option<Arc<TimelineFeed>>,
    pub(crate) compaction_hashes: Arc<CompactionHashes>,
    /// Clients' authentication tokens. Locked only while authentication is enabled.
    tokens: Mutex<Tokens>,
    /// Authentication tokens from entries up to this index are ignored. They date from an earlier boot and may have
    /// expired.
    tokens_above: LogIndex,

    // Disk space, and the readers that keep it from being reclaimed.
    pub(crate) space: Arc<SpaceStatus>,
    pub(crate) deletions: Deletions,
    pub(crate) quota: Quota,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) snapshots: Arc<OpenSnapshots>,
    /// The oldest entry that a follower needs; 0 for none.
    needed_from: AtomicU64,
    /// Index and time of a backup's last log read.
    last_backup_read: Mutex<Option<(LogIndex, u64)>>,

    // Whether clients are served.
    /// The results of the checks for corruption and divergence.
    pub(crate) findings: Findings,
    pub(crate) readiness: ReadinessGate,
    stopping: AtomicBool,
    /// Whether the member is *draining*: sending its clients to other members before a planned stop. Every call reads
    /// this copy of `draining_channel`, which needs no lock.
    draining: AtomicBool,
    /// Wakes the open calls that must end when draining begins.
    draining_channel: watch::Sender<bool>,
}

/// The limits and the authentication tokens with which a [`Shared`] starts.
pub(crate) struct SharedOptions {
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) max_writes: usize,
    pub(crate) tokens: Tokens,
    /// The end of the log at start-up.
    pub(crate) tokens_above: LogIndex,
}

impl Shared {
    pub(crate) fn new(
        identity: Identity,
        published: Published,
        watch_inbox: Arc<Inbox>,
        lessor: Lessor,
        transport: &Transport,
        SharedOptions { quota_bytes, max_writes, tokens, tokens_above }: SharedOptions,
    ) -> Self {
        let applied = published.load().applied;
        let read_replica = AtomicBool::new(is_read_replica(&published, identity.member));
        Self {
            identity,
            published,
            watch_inbox,
            hub: OnceLock::new(),
            stats: Arc::clone(transport.stats()),
            lessor,
            revocations: RevocationFeed::new(),
            znode_subscriber: OnceLock::new(),
            timeline: None,
            deferred_renewals: DeferredRenewals::default(),
            pending_queries: PendingLeaseQueries::default(),
            raft_events: Arc::clone(transport.events()),
            in_flight: Arc::new(InFlight::new(max_writes)),
            reclaim: ReclaimSignals::default(),
            prefetcher: Arc::default(),
            compaction_hashes: Arc::default(),
            snapshots: Arc::default(),
            space: Arc::default(),
            deletions: Deletions::new(),
            throttle: Arc::default(),
            quota: Quota::new(quota_bytes),
            findings: Findings::new(applied),
            readiness: ReadinessGate::default(),
            member_list: Arc::clone(transport.member_lists()),
            tokens: Mutex::new(tokens),
            tokens_above,
            needed_from: AtomicU64::new(0),
            last_backup_read: Mutex::default(),
            host: Host::default(),
            temp_dir: PathBuf::new(),
            started: Instant::now(),
            mailboxes: RwLock::default(),
            read_waits: Mutex::default(),
            leader: AtomicU64::new(0),
            term: AtomicU64::new(0),
            leading: AtomicBool::new(false),
            // Assume a voter until Raft reports, so that calls wait. A learner would reject them.
            voter: AtomicBool::new(true),
            read_replica,
            sole: AtomicBool::new(false),
            elected_ms: AtomicU64::new(NEVER),
            lost_ms: AtomicU64::new(0),
            connected_since_ms: AtomicU64::new(NEVER),
            calls_overtaken_before_ms: AtomicU64::new(0),
            committed: AtomicU64::new(applied.0),
            due: AtomicU64::new(0),
            changing_leader: AtomicBool::new(false),
            applied: AtomicU64::new(applied.0),
            applied_more: Notify::new(),
            raft_awaits_apply: AtomicBool::new(false),
            local_reads_from: AtomicU64::new(NO_LOCAL_READS),
            stopping: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            draining_channel: watch::Sender::new(false),
            progress: Mutex::default(),
            coarse_ms: AtomicU64::new(0),
        }
    }

    /// Replaces the default clock, throttle and directory that [`Shared::new`] sets.
    pub(crate) fn with_host(self, host: Host, rates: ThrottleRates, temp_dir: PathBuf) -> Self {
        let snapshots = Arc::new(OpenSnapshots::in_chunks_of(host.snapshot_chunk_bytes));
        let throttle = Arc::new(Throttle::new(rates, host.clone()));
        Self { started: host.now(), snapshots, throttle, host, temp_dir, ..self }
    }

    /// A timestamped entry that this member proposes. It has no request token yet.
    pub(crate) fn entry(&self, term: Term, idempotency: Bytes, command: command::Kind) -> Entry {
        let mut entry = encode::entry(self.identity, RequestToken::NONE, term, idempotency, command);
        entry.header.get_or_insert_default().wall_clock_ms = self.host.wall_clock_ms();
        entry
    }

    /// Registers an authentication token. Called by the apply thread before the client receives it.
    pub(crate) fn add_token(&self, issued: Issued) {
        if issued.index > self.tokens_above {
            let now_ms = self.now_ms();
            lock(&self.tokens).add(issued, now_ms);
        }
    }

    /// Looks up an authentication token by its hash and the index of the entry that issued it.
    /// Returns `None` if it is unknown or expired.
    pub(crate) fn use_token(&self, hash: &TokenHash, index: LogIndex) -> Option<Issued> {
        let now_ms = self.now_ms();
        lock(&self.tokens).lookup(hash, index, now_ms)
    }

    /// Milliseconds since this member started; never goes back.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from((self.host.now() - self.started).as_millis()).expect("a member runs less than 584 million years")
    }

    /// Converts a [`Shared::now_ms`] value to an instant.
    pub(crate) fn instant(&self, ms: u64) -> Instant {
        self.started + std::time::Duration::from_millis(ms)
    }

    pub(crate) fn coarse_ms(&self) -> u64 {
        self.coarse_ms.load(Relaxed)
    }

    pub(crate) fn set_coarse_ms(&self, now_ms: u64) {
        self.coarse_ms.store(now_ms, Relaxed);
    }

    /// Publishes the Raft status. The Raft thread calls this before sending the step's messages.
    pub(crate) fn publish_raft_status(&self, status: RaftStatus, local_reads_from: Option<LogIndex>) {
        self.local_reads_from.store(local_reads_from.map_or(NO_LOCAL_READS, |index| index.0), SeqCst);
        self.leading.store(status.leading, Release);
        self.voter.store(status.voter, Relaxed);
        self.sole.store(status.sole, Relaxed);
        self.leader.store(status.leader.map_or(0, |leader| leader.0), Relaxed);
        self.term.store(status.term.0, Relaxed);
        self.committed.store(status.commit.0, Relaxed);
    }

    pub(crate) fn publish_health(&self, health: Health) {
        self.due.store(health.due.0, Relaxed);
        self.changing_leader.store(health.is_changing_leader, Relaxed);
        self.readiness.set_health(health);
    }

    /// Publishes the membership of the latest view.
    pub(crate) fn publish_members(&self) {
        self.member_list.publish(&self.published.load());
        self.read_replica.store(is_read_replica(&self.published, self.identity.member), Relaxed);
    }

    /// Starts to enforce the cluster's storage quota as of the latest view.
    pub(crate) fn load_storage_quota(&self) {
        self.quota.set_cluster_limit(conclave_state::quotas::storage::get(&self.published.load().view));
    }

    pub(crate) fn status(&self) -> Status {
        let leader = self.leader.load(Relaxed);
        Status {
            cluster: self.identity.cluster,
            member: self.identity.member,
            leader: (leader != 0).then_some(MemberId(leader)),
            term: self.term(),
            // The applied index may exceed the commit index that Raft last published.
            committed: LogIndex(self.committed.load(Relaxed).max(self.applied.load(Relaxed))),
            applied: self.applied(),
            learner: !self.voter.load(Relaxed),
            read_replica: self.read_replica.load(Relaxed),
        }
    }

    pub(crate) fn has_space_alarm(&self) -> bool {
        conclave_state::alarm::ActiveAlarms::read(&self.published.load().view).no_space
    }

    /// Has the garbage removed that a view has kept. While the alarm stops writes, nothing else would start a rewrite.
    pub(crate) fn reclaim_released_view(&self) {
        // A rewrite uses space before it frees any.
        if self.has_space_alarm() && !self.space.is_low() {
            self.reclaim.request_full_compaction();
        }
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Relaxed))
    }

    pub(crate) fn leading(&self) -> bool {
        self.leading.load(Acquire)
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.load(Relaxed) != 0
    }

    /// See [`Health::is_changing_leader`].
    pub(crate) fn is_changing_leader(&self) -> bool {
        self.changing_leader.load(Relaxed)
    }

    pub(crate) fn is_sole(&self) -> bool {
        self.sole.load(Relaxed)
    }

    pub(crate) fn record_new_leader(&self, now_ms: u64) {
        self.elected_ms.store(now_ms, Relaxed);
        self.lost_ms.store(NEVER, Relaxed);
    }

    pub(crate) fn record_lost_leader(&self, now_ms: u64) {
        self.lost_ms.store(now_ms, Relaxed);
    }

    pub(crate) fn set_connected_since(&self, since_ms: Option<u64>) {
        self.connected_since_ms.store(since_ms.unwrap_or(NEVER), Relaxed);
    }

    /// Returns the error for a proposal that began at `started_ms` and timed out.
    pub(crate) fn timeout_error(&self, started_ms: u64, election_ms: u64) -> Error {
        let time = |time: &AtomicU64| Some(time.load(Relaxed)).filter(|ms| *ms != NEVER);
        let times = LeaderTimes {
            elected_ms: time(&self.elected_ms),
            lost_ms: time(&self.lost_ms),
            connected_since_ms: time(&self.connected_since_ms),
        };
        timeout_error(started_ms, election_ms, times)
    }

    pub(crate) fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(SeqCst))
    }

    /// Returns the number of committed but unapplied entries, which etcd also checks before proposing.
    pub(crate) fn apply_trails_by(&self) -> u64 {
        self.committed.load(Relaxed).saturating_sub(self.applied.load(Relaxed))
    }

    /// Returns whether reads may use the published view without a ReadIndex round. That is safe in a cluster of one
    /// member, once its view includes every acknowledged write.
    pub(crate) fn reads_are_local(&self) -> bool {
        self.applied.load(SeqCst) >= self.local_reads_from.load(SeqCst)
    }

    /// Sets the oldest entry that a live follower needs. Called by the Raft thread.
    pub(crate) fn set_needed_from(&self, index: Option<LogIndex>) {
        self.needed_from.store(index.map_or(0, |index| index.0), Relaxed);
    }

    /// Records that a backup read the log at `from`. For a while it retains the log like a follower.
    pub(crate) fn record_backup_read(&self, from: LogIndex) {
        *lock(&self.last_backup_read) = Some((from, self.now_ms()));
    }

    /// Returns the oldest log entry that a follower or a backup still needs.
    pub(crate) fn needed_from(&self) -> Option<LogIndex> {
        let follower = Some(LogIndex(self.needed_from.load(Relaxed))).filter(|index| index.0 > 0);
        let last_backup_read = *lock(&self.last_backup_read);
        let backup =
            last_backup_read.filter(|(_, ms)| self.now_ms() < ms + BACKUP_LOG_RETENTION_MS).map(|(from, _)| from);
        follower.into_iter().chain(backup).min()
    }

    /// Called periodically by the Raft thread.
    pub(crate) fn set_progress(&self, progress: Option<Survey>) {
        *lock(&self.progress) = progress;
    }

    pub(crate) fn progress(&self) -> Option<Survey> {
        let progress = lock(&self.progress);
        if self.leading() { progress.clone() } else { None }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Relaxed)
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Relaxed);
        self.draining_channel.send_replace(draining);
    }

    pub(crate) fn draining(&self) -> watch::Receiver<bool> {
        self.draining_channel.subscribe()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Relaxed);
    }

    /// Adds a mailbox for another runtime. Returns `None` if the mailbox numbers are used up: a [`RequestToken`] has
    /// one byte for the number, and one value is reserved for lease queries.
    pub(crate) fn open_mailbox(&self) -> Option<Arc<Mailbox>> {
        let mut all = self.mailboxes.write().unwrap_or_else(PoisonError::into_inner);
        let runtime = u8::try_from(all.len()).ok().filter(|runtime| usize::from(*runtime) != LEASE_QUERY_RUNTIME)?;
        let mailbox = Arc::new(Mailbox::new(runtime, Arc::clone(&self.in_flight)));
        all.push(Arc::clone(&mailbox));
        Some(mailbox)
    }

    /// Delivers results to their mailboxes, with one wake-up per runtime. `by_runtime` is scratch space.
    ///
    /// Some tokens belong to no mailbox. A leader confirms its leadership before it answers lease queries, and uses a
    /// linearizable read with a special token for that. Such a token releases the answers, which go to the Raft thread.
    pub(crate) fn deliver(
        &self,
        outcomes: impl IntoIterator<Item = (RequestToken, Outcome)>,
        by_runtime: &mut OutcomesByRuntime,
    ) {
        let mut lease_queries = Vec::new();
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        for (token, outcome) in outcomes {
            let runtime = token.runtime();
            if token.is_lease_query() {
                lease_queries.push(token);
                continue;
            }
            // No request is waiting, as for a housekeeping proposal.
            if token == RequestToken::NONE || runtime >= mailboxes.len() {
                continue;
            }
            if by_runtime.0.len() <= runtime {
                by_runtime.0.resize_with(runtime + 1, Vec::new);
            }
            by_runtime.0[runtime].push((token, outcome));
        }

        for (mailbox, outcomes) in mailboxes.iter().zip(&mut by_runtime.0) {
            mailbox.deliver(outcomes);
        }
        drop(mailboxes);

        if !lease_queries.is_empty() {
            self.send_lease_responses(self.pending_queries.confirmed(&self.lessor, self.now_ms(), lease_queries));
        }
    }

    /// Passes lease responses to the Raft thread.
    pub(crate) fn send_lease_responses(&self, responses: Vec<AddressedResponse>) {
        if !responses.is_empty() {
            // This fails only once the Raft thread has exited. The requester then retries with another leader.
            self.raft_events.push(Event::LeaseResponses(responses));
        }
    }

    pub(crate) fn time_out_overdue_requests(&self) {
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        mailboxes.iter().for_each(|mailbox| mailbox.sweep());
    }

    pub(crate) fn fail_all(&self, error: Error) {
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        mailboxes.iter().for_each(|mailbox| mailbox.fail_all(error));
    }

    fn read_waits(&self) -> MutexGuard<'_, Vec<ConfirmedReads>> {
        lock(&self.read_waits)
    }

    /// Releases confirmed reads now, or once their index is applied. Called by the Raft thread.
    pub(crate) fn confirm_reads(&self, reads: ConfirmedReads, by_runtime: &mut OutcomesByRuntime) {
        Stats::add(&self.stats.reads_confirmed, reads.tokens.len() as u64);
        {
            let mut waits = self.read_waits();
            // Check under the lock that apply takes after advancing the index, so that no wake-up is missed.
            if self.applied() < reads.index {
                waits.push(reads);
                return;
            }
        }
        self.deliver(reads.tokens.into_iter().map(|token| (token, Outcome::Read(Ok(())))), by_runtime);
    }

    /// Advances the applied index, and moves the reads that waited for it to `ready`, for the caller to deliver. The
    /// apply thread calls this after publishing the view.
    pub(crate) fn set_applied(&self, index: LogIndex, ready: &mut Vec<(RequestToken, Outcome)>) {
        self.applied.store(index.0, SeqCst);
        self.applied_more.notify_one();
        let mut waits = self.read_waits();
        waits.retain_mut(|reads| {
            let must_wait = reads.index > index;
            if !must_wait {
                ready.extend(reads.tokens.drain(..).map(|token| (token, Outcome::Read(Ok(())))));
            }
            must_wait
        });
    }
}

fn is_read_replica(published: &Published, id: MemberId) -> bool {
    members::get(&published.load().view, id).is_some_and(|member| member.read_replica)
}

/// Outcomes by runtime; kept by each delivering thread for reuse.
#[derive(Debug, Default)]
pub(crate) struct OutcomesByRuntime(Vec<Vec<(RequestToken, Outcome)>>);
