//! State and channels shared between the node's threads and handles.

use std::{
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak,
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
        lessor::Lessor,
        pending_queries::{AddressedResponse, PendingLeaseQueries},
    },
    raft::{
        core::RaftStatus,
        driver::ConfirmedReads,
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
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};
use conclave_wire::conclave::raft::v1::{Entry, command};
use tokio::sync::{Notify, watch};

use super::{queue::Queue, readiness::ReadinessGate, stats::Stats};
use crate::{
    Status,
    handle::{
        encode,
        mailbox::{InFlight, Mailbox, Outcome},
        timeout_error::{LeaderTimes, timeout_error},
        zookeeper::Subscriber,
    },
    maintenance::{integrity::Findings, space::SpaceStatus},
    peers::{membership::MemberListPublisher, transport::Transport},
    snapshot::sessions::OpenSnapshots,
    stages::raft::Event,
};

/// An unreachable index, which disables local reads.
const CLOSED: u64 = u64::MAX;
/// Marks an unset time.
const NEVER: u64 = u64::MAX;

/// How long the log is retained for an inactive backup, whose process may be restarting or whose object store may be
/// down.
const SHIPPED_MS: u64 = 600_000;

/// This member's identity for the current boot.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Chosen at random on each start, so that request IDs from different boots are distinct.
    pub boot: u64,
}

pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) published: Published,
    pub(crate) inbox: Arc<Inbox>,
    /// Set once the watch thread runs.
    pub(crate) hub: OnceLock<Weak<Mutex<Hub>>>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) lessor: Lessor,
    pub(crate) znode_subscriber: OnceLock<Arc<dyn Subscriber>>,
    pub(crate) pending_queries: PendingLeaseQueries,
    pub(crate) events: Arc<Queue<Event>>,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) reclaim: ReclaimSignals,
    pub(crate) prefetcher: Arc<crate::stages::prefetch::Prefetcher>,
    pub(crate) compaction_hashes: Arc<crate::maintenance::compaction_hashes::CompactionHashes>,
    pub(crate) snapshots: Arc<OpenSnapshots>,
    pub(crate) space: Arc<SpaceStatus>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) quota: Quota,
    pub(crate) findings: Findings,
    pub(crate) readiness: ReadinessGate,
    pub(crate) member_list: Arc<MemberListPublisher>,
    /// Clients' authentication tokens. Locked only while authentication is enabled.
    tokens: Mutex<Tokens>,
    /// Tokens from entries up to this index are ignored. They date from an earlier boot and may have expired.
    tokens_above: LogIndex,
    /// The oldest entry that a follower needs; 0 for none.
    needed_from: AtomicU64,
    /// Index and time of a backup's last log read.
    shipped: Mutex<Option<(LogIndex, u64)>>,
    pub(crate) host: Host,
    /// The directory for temporary files.
    pub(crate) temp_dir: PathBuf,
    started: Instant,
    mailboxes: RwLock<Vec<Arc<Mailbox>>>,
    /// Confirmed reads whose index is not applied yet.
    read_waits: Mutex<Vec<ConfirmedReads>>,
    leader: AtomicU64,
    term: AtomicU64,
    leading: AtomicBool,
    voter: AtomicBool,
    read_replica: AtomicBool,
    sole: AtomicBool,
    /// See [`LeaderTimes`].
    elected_ms: AtomicU64,
    lost_ms: AtomicU64,
    connected_since_ms: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    pub(crate) applied_more: Notify,
    local_reads_from: AtomicU64,
    stopping: AtomicBool,
    /// Mirrors `drained`, which wakes the calls that must end. Every call reads this, so it avoids that channel's lock.
    draining: AtomicBool,
    drained: watch::Sender<bool>,
    /// On the leader, a recent copy of each member's progress.
    progress: Mutex<Option<Survey>>,
    /// Written by the raft thread at each tick: precise enough for deadlines of seconds, and free to read.
    coarse_ms: AtomicU64,
}

impl Shared {
    pub(crate) fn new(
        identity: Identity,
        published: Published,
        inbox: Arc<Inbox>,
        lessor: Lessor,
        transport: &Transport,
        (quota_bytes, max_writes): (Option<u64>, usize),
        (tokens, tokens_above): (Tokens, LogIndex),
    ) -> Self {
        let applied = published.load().applied;
        let read_replica = AtomicBool::new(is_read_replica(&published, identity.member));
        Self {
            identity,
            published,
            inbox,
            hub: OnceLock::new(),
            stats: Arc::clone(transport.stats()),
            lessor,
            znode_subscriber: OnceLock::new(),
            pending_queries: PendingLeaseQueries::default(),
            events: Arc::clone(transport.events()),
            in_flight: Arc::new(InFlight::new(max_writes)),
            reclaim: ReclaimSignals::default(),
            prefetcher: Arc::default(),
            compaction_hashes: Arc::default(),
            snapshots: Arc::default(),
            space: Arc::default(),
            throttle: Arc::default(),
            quota: Quota::new(quota_bytes),
            findings: Findings::new(applied),
            readiness: ReadinessGate::default(),
            member_list: Arc::clone(transport.member_lists()),
            tokens: Mutex::new(tokens),
            tokens_above,
            needed_from: AtomicU64::new(0),
            shipped: Mutex::default(),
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
            committed: AtomicU64::new(applied.0),
            applied: AtomicU64::new(applied.0),
            applied_more: Notify::new(),
            local_reads_from: AtomicU64::new(CLOSED),
            stopping: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            drained: watch::Sender::new(false),
            progress: Mutex::default(),
            coarse_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn with_host(self, host: Host, rates: ThrottleRates, temp_dir: PathBuf) -> Self {
        let snapshots = Arc::new(OpenSnapshots::in_chunks_of(host.snapshot_chunk_bytes));
        let throttle = Arc::new(Throttle::new(rates, host.clone()));
        Self { started: host.now(), snapshots, throttle, host, temp_dir, ..self }
    }

    /// A timestamped entry that this member proposes. It has no request token yet.
    pub(crate) fn entry(&self, term: Term, idempotency: Bytes, command: command::Kind) -> Entry {
        let mut entry = encode::entry(self.identity, RequestToken(0), term, idempotency, command);
        entry.header.get_or_insert_default().wall_clock_ms = self.host.wall_clock_ms();
        entry
    }

    /// Registers a token. Called by the apply thread before the client receives it.
    pub(crate) fn add_token(&self, issued: Issued) {
        if issued.index > self.tokens_above {
            let now_ms = self.now_ms();
            lock(&self.tokens).add(issued, now_ms);
        }
    }

    /// Looks up a token. Returns `None` if it is unknown or expired.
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
        self.local_reads_from.store(local_reads_from.map_or(CLOSED, |index| index.0), SeqCst);
        self.leading.store(status.leading, Release);
        self.voter.store(status.voter, Relaxed);
        self.sole.store(status.sole, Relaxed);
        self.leader.store(status.leader.map_or(0, |leader| leader.0), Relaxed);
        self.term.store(status.term.0, Relaxed);
        self.committed.store(status.commit.0, Relaxed);
    }

    /// Publishes the membership of the latest view.
    pub(crate) fn publish_members(&self) {
        self.member_list.publish(&self.published.load().view);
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

    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Relaxed))
    }

    pub(crate) fn leading(&self) -> bool {
        self.leading.load(Acquire)
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.load(Relaxed) != 0
    }

    pub(crate) fn is_sole(&self) -> bool {
        self.sole.load(Relaxed)
    }

    /// Records that the leader changed or was lost. Called by the Raft thread.
    pub(crate) fn leader_changed(&self, now_ms: u64, known: bool) {
        if known {
            self.elected_ms.store(now_ms, Relaxed);
        }
        self.lost_ms.store(if known { NEVER } else { now_ms }, Relaxed);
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

    /// Returns whether reads may use the published view without a ReadIndex round. See `handle`.
    pub(crate) fn reads_are_local(&self) -> bool {
        self.applied.load(SeqCst) >= self.local_reads_from.load(SeqCst)
    }

    /// Sets the oldest entry that a live follower needs. Called by the Raft thread.
    pub(crate) fn set_needed_from(&self, index: Option<LogIndex>) {
        self.needed_from.store(index.map_or(0, |index| index.0), Relaxed);
    }

    /// Records that a backup read the log at `from`. For a while it retains the log like a follower.
    pub(crate) fn shipped(&self, from: LogIndex) {
        *lock(&self.shipped) = Some((from, self.now_ms()));
    }

    pub(crate) fn needed_from(&self) -> Option<LogIndex> {
        let follower = Some(LogIndex(self.needed_from.load(Relaxed))).filter(|index| index.0 > 0);
        let shipped = *lock(&self.shipped);
        let backup = shipped.filter(|(_, ms)| self.now_ms() < ms + SHIPPED_MS).map(|(from, _)| from);
        follower.into_iter().chain(backup).min()
    }

    /// Called periodically by the Raft thread.
    pub(crate) fn set_progress(&self, progress: Option<Survey>) {
        *lock(&self.progress) = progress;
    }

    pub(crate) fn progress(&self) -> Option<Survey> {
        lock(&self.progress).clone().filter(|_| self.leading())
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Relaxed)
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Relaxed);
        self.drained.send_replace(draining);
    }

    pub(crate) fn draining(&self) -> watch::Receiver<bool> {
        self.drained.subscribe()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Relaxed);
    }

    /// Adds a mailbox for another runtime. Returns `None` if a token cannot address any more.
    pub(crate) fn open_mailbox(&self) -> Option<Arc<Mailbox>> {
        let mut all = self.mailboxes.write().unwrap_or_else(PoisonError::into_inner);
        let runtime = u8::try_from(all.len()).ok().filter(|runtime| usize::from(*runtime) != LEASE_QUERY_RUNTIME)?;
        let mailbox = Arc::new(Mailbox::new(runtime, Arc::clone(&self.in_flight)));
        all.push(Arc::clone(&mailbox));
        Some(mailbox)
    }

    /// Delivers results with one wake-up per runtime. Confirmed rounds of lease queries complete those queries, whose
    /// responses go to the Raft thread. `sorted` is scratch space.
    pub(crate) fn deliver(&self, outcomes: impl IntoIterator<Item = (RequestToken, Outcome)>, sorted: &mut Sorted) {
        let mut rounds = Vec::new();
        let mailboxes = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner);
        for (token, outcome) in outcomes {
            let runtime = token.runtime();
            if token.is_lease_query() {
                rounds.push(token);
                continue;
            }
            // No request is waiting, as for a housekeeping proposal.
            if token.0 == 0 || runtime >= mailboxes.len() {
                continue;
            }
            if sorted.0.len() <= runtime {
                sorted.0.resize_with(runtime + 1, Vec::new);
            }
            sorted.0[runtime].push((token, outcome));
        }
        for (mailbox, outcomes) in mailboxes.iter().zip(&mut sorted.0) {
            mailbox.deliver(outcomes);
        }
        drop(mailboxes);
        if !rounds.is_empty() {
            self.send_lease_responses(self.pending_queries.confirmed(&self.lessor, self.now_ms(), rounds));
        }
    }

    /// Passes lease responses to the Raft thread.
    pub(crate) fn send_lease_responses(&self, responses: Vec<AddressedResponse>) {
        if !responses.is_empty() {
            // This fails only once the Raft thread has exited. The requester then retries with another leader.
            self.events.push(Event::LeaseResponses(responses));
        }
    }

    pub(crate) fn sweep(&self) {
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
    pub(crate) fn confirm_reads(&self, reads: ConfirmedReads, sorted: &mut Sorted) {
        Stats::add(&self.stats.reads_confirmed, reads.tokens.len() as u64);
        {
            let mut waits = self.read_waits();
            // Check under the lock that apply takes after advancing the index, so that no wake-up is missed.
            if self.applied() < reads.index {
                waits.push(reads);
                return;
            }
        }
        self.deliver(reads.tokens.into_iter().map(|token| (token, Outcome::Read(Ok(())))), sorted);
    }

    /// Advances the applied index and releases waiting reads. The apply thread calls this after publishing the view.
    pub(crate) fn set_applied(&self, index: LogIndex, ready: &mut Vec<(RequestToken, Outcome)>) {
        self.applied.store(index.0, SeqCst);
        self.applied_more.notify_one();
        let mut waits = self.read_waits();
        waits.retain_mut(|reads| {
            let waits = reads.index > index;
            if !waits {
                ready.extend(reads.tokens.drain(..).map(|token| (token, Outcome::Read(Ok(())))));
            }
            waits
        });
    }
}

fn is_read_replica(published: &Published, id: MemberId) -> bool {
    members::get(&published.load().view, id).is_some_and(|member| member.read_replica)
}

/// Outcomes by runtime; kept by each delivering thread for reuse.
#[derive(Debug, Default)]
pub(crate) struct Sorted(Vec<Vec<(RequestToken, Outcome)>>);

/// Signals that wake the reclaim thread early.
#[derive(Debug, Default)]
pub(crate) struct ReclaimSignals {
    state: Mutex<ReclaimSignal>,
    changed: Condvar,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReclaimSignal {
    /// The newest compaction that was applied.
    pub(crate) compacted: Option<Revision>,
    /// Number of full compactions requested. `done` counts the completed requests.
    pub(crate) requested: u64,
    pub(crate) done: u64,
    pub(crate) stop: bool,
}

impl ReclaimSignals {
    fn lock(&self) -> MutexGuard<'_, ReclaimSignal> {
        lock(&self.state)
    }

    pub(crate) fn read(&self) -> ReclaimSignal {
        *self.lock()
    }

    pub(crate) fn compacted(&self, revision: Revision) {
        self.lock().compacted = Some(revision);
        self.changed.notify_one();
    }

    /// Requests a full compaction. Returns a number for [`ReclaimSignals::is_done`].
    pub(crate) fn request_full_compaction(&self) -> u64 {
        let mut signal = self.lock();
        signal.requested += 1;
        self.changed.notify_one();
        signal.requested
    }

    /// Returns whether a requested full compaction is unfinished. If none is, requests one if `is_useful` says so.
    pub(crate) fn ensure_full_compaction(&self, is_useful: impl FnOnce() -> bool) -> bool {
        let mut signal = self.lock();
        if signal.done == signal.requested && is_useful() {
            signal.requested += 1;
            self.changed.notify_one();
        }
        signal.done < signal.requested
    }

    /// Returns whether a full compaction has satisfied the request with this number.
    pub(crate) fn is_done(&self, requested: u64) -> bool {
        self.lock().done >= requested
    }

    /// Marks the requests up to `requested` as complete. Called by the reclaim thread.
    pub(crate) fn finish_full_compaction(&self, requested: u64) {
        self.lock().done = requested;
    }

    pub(crate) fn stop(&self) {
        self.lock().stop = true;
        self.changed.notify_one();
    }

    /// Waits for a compaction, a request, a stop or the timeout.
    pub(crate) fn wait(&self, timeout: std::time::Duration, known: Option<Revision>, requested: u64) -> ReclaimSignal {
        let idle =
            |signal: &mut ReclaimSignal| !signal.stop && signal.compacted == known && signal.requested == requested;
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, idle);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}
