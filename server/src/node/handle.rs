//! The only async door to a member.
//!
//! *What is proposed here* fits the quota and needs no level that the members have not agreed upon; what does not is
//! refused before it costs a log entry.
//!
//! *Why a local read is linearizable.* While this member is the sole voter and leads, [`Handle::linearizable`] takes the
//! published view without asking anyone. Let a write be acknowledged before the read began. If this member acknowledged
//! it, apply published a view that holds it before the answer left, and views only advance. If another member did, that
//! member led, in a term for which a majority of some configuration voted; a configuration with more voters than this
//! one was committed by this member alone and applied here at the latest when it granted its vote, and the raft thread
//! closes this door before a vote leaves. If it was acknowledged before this member started, it is in the log below the
//! first entry of the present term, and the door opens only once that entry is applied. Otherwise reads share a
//! ReadIndex round, and wait for its index to be applied.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::conclave::raft::v1::{Caller, command};
use prost::Message as _;
use tokio::sync::{oneshot, watch};

use super::{
    Answer, Stats, Status,
    advice::Survey,
    backup::{Backup, BackupFormat},
    chores,
    drive::TICK_MS,
    encode, lease_desk,
    log::{LogEntry, ReadError},
    mailbox::{Carrier, Load, Mailbox, Outcome, Urgency},
    message::{LeaseTime, LeaseWish},
    queue::Queue,
    raft_thread::Event,
    shared::Shared,
    space::Space,
    thread::stop_process,
};
use crate::{
    alarm::{self, Alarm},
    auth::{Issued, TokenHash},
    engine::{Engine, Size},
    error::Error,
    members::{self, Joined},
    mvcc::{Published, ReadView},
    state,
    types::{LeaseId, LogIndex, MemberId},
    version,
    watch::Inbox,
};

/// Within the five seconds after which `etcdctl` gives up.
const DEFRAGMENT_WAIT: Duration = Duration::from_secs(2);

/// How long requests wait for a new cluster to agree on its feature level.
const FIRST_LEVEL_WAIT_MS: u64 = 1_500;

/// Lets the driver discard a proposal that found no leader, which is a definite failure, before its handler times out.
const DISCARD_GRACE_MS: u64 = 5 * TICK_MS;

/// What a request id, terms and clock add to a command at most, with room to spare.
const HEADER_BYTES: usize = 128;

/// Time limits and sizes of what clients propose.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) max_request_bytes: usize,
    pub(super) proposal_timeout_ms: u64,
    pub(super) election_ms: u64,
}

/// Reads a piece of the log, from an index up to one that is left out.
pub(super) type ReadLog = Arc<dyn Fn(LogIndex, LogIndex) -> Result<Vec<LogEntry>, ReadError> + Send + Sync>;

/// One per api runtime: it owns that runtime's mailbox of answers. Clones share it.
#[derive(Clone)]
pub struct Handle {
    mailbox: Arc<Mailbox>,
    shared: Arc<Shared>,
    events: Arc<Queue<Event>>,
    engine: Engine,
    log: ReadLog,
    limits: Limits,
    /// The cluster has agreed on this program's feature level, which is never lowered.
    at_newest_level: Arc<AtomicBool>,
    level_deadline_ms: Arc<OnceLock<u64>>,
}

impl Handle {
    /// A handle for the runtime that calls, and the task that it needs there.
    pub(super) fn open(
        shared: &Arc<Shared>,
        events: &Arc<Queue<Event>>,
        engine: &Engine,
        log: ReadLog,
        limits: Limits,
    ) -> Option<(Self, Carrier)> {
        let mailbox = shared.open_mailbox()?;
        let clock = Arc::clone(shared);
        let now_ms = Arc::new(move || clock.now_ms());
        let carrier = Carrier::new(Arc::clone(&mailbox), Arc::clone(events), now_ms);
        let handle = Self {
            mailbox,
            shared: Arc::clone(shared),
            events: Arc::clone(events),
            engine: engine.clone(),
            log,
            limits,
            at_newest_level: Arc::default(),
            level_deadline_ms: Arc::default(),
        };
        Some((handle, carrier))
    }

    fn agreed_level(&self) -> u32 {
        if self.at_newest_level.load(Relaxed) {
            return state::LEVEL;
        }
        let level = self.agreed().level;
        self.at_newest_level.store(level >= state::LEVEL, Relaxed);
        level
    }

    fn deadline_ms(&self) -> u64 {
        self.shared.coarse_ms() + self.limits.proposal_timeout_ms
    }

    /// Proposes and waits for the outcome. `idempotency`: empty, or the client's key.
    ///
    /// # Errors
    /// An outcome of the command; or `NoSpace`, `NotCapable`, `RequestTooLarge`, `RequestTooManyRequests`, `ContextDeadlineExceeded` and `Stopped`,
    /// after which nothing was proposed; or one of the time-outs, after which nobody knows.
    pub async fn propose(&self, command: command::Kind, idempotency: Bytes) -> Result<Answer, Error> {
        self.propose_for(None, command, idempotency).await
    }

    /// As [`Handle::propose`], on behalf of somebody whose rights are asked when it is applied. While authentication is on,
    /// nobody has none.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn propose_for(
        &self,
        caller: Option<Caller>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> Result<Answer, Error> {
        let level = encode::required_level(&command);
        if level > 1 && level > self.agreed_level() {
            return Err(Error::NotCapable);
        }
        let cost = state::cost(&command);
        if (!idempotency.is_empty() || cost > encode::LEVEL_1_ENTRY_BYTES as u64) && self.agreed_level() < state::LEVEL
        {
            Box::pin(self.wait_for_first_level()).await;
        }
        self.check_quota(cost).await?;
        self.propose_unchecked(caller, command, idempotency).await
    }

    /// A new cluster serves requests a moment before it has agreed on its feature level, and then on its version. Requests that
    /// depend on the level wait for that. If a member is absent they stop waiting, and are proposed at level 1.
    async fn wait_for_first_level(&self) {
        let shared = &self.shared;
        // The simulator has no timers for tasks.
        if shared.host.simulator.is_some() {
            return;
        }
        let until_ms = *self.level_deadline_ms.get_or_init(|| shared.now_ms() + FIRST_LEVEL_WAIT_MS);
        while shared.now_ms() < until_ms && self.agreed() == version::Agreed::FIRST {
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
    }

    /// When a request does not fit, the alarm goes first, as etcd has it: who is refused finds the alarm raised.
    async fn check_quota(&self, cost: u64) -> Result<(), Error> {
        let shared = &self.shared;
        // With other voters, the leader decides whether too many disks are full.
        let disks_full = shared.space.is_scarce() && shared.is_sole();
        if cost == 0 || (!disks_full && shared.quota.admits(cost, || self.engine.logical_bytes())) {
            return Ok(());
        }
        // Boxed, or what is needed once in a lifetime would be a part of every put.
        Box::pin(self.raise_no_space(disks_full)).await;
        Err(Error::NoSpace)
    }

    /// What comes of it changes nothing for the request that does not fit.
    async fn raise_no_space(&self, disks_full: bool) {
        let mine = Alarm { kind: alarm::Kind::NO_SPACE, member: self.shared.identity.member };
        let alarm = if disks_full { Alarm::DISKS_FULL } else { mine };
        if !self.alarms().contains(&alarm) {
            let _ = self.propose_unchecked(None, chores::raise(alarm), Bytes::new()).await;
        }
    }

    async fn propose_unchecked(
        &self,
        caller: Option<Caller>,
        command: command::Kind,
        idempotency: Bytes,
    ) -> Result<Answer, Error> {
        let shared = &self.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped);
        }
        let urgency = urgency(&command);
        if urgency == Urgency::Bulk && shared.apply_trails_by() > super::mailbox::MAX_IN_FLIGHT as u64 {
            return Err(Error::RequestTooManyRequests);
        }
        let mut entry = shared.entry(shared.term(), idempotency, command);
        let mut size = entry.encoded_len();
        if size > self.limits.max_request_bytes + HEADER_BYTES {
            return Err(Error::RequestTooLarge);
        }
        if let Some(caller) = caller {
            entry.header.as_mut().expect("encode::entry makes a header").caller = Some(caller);
            size = entry.encoded_len();
        }
        encode::fit_to_cluster(&mut entry, size, || self.agreed_level())?;
        let began_ms = shared.coarse_ms();
        let waiting = self.mailbox.propose(size, urgency, self.deadline_ms() + DISCARD_GRACE_MS, |ticket| {
            let header = entry.header.as_mut().expect("encode::entry makes a header");
            header.request_id.as_mut().expect("encode::entry makes a request id").sequence = ticket.0;
            Bytes::from(entry.encode_to_vec())
        })?;
        match waiting.await {
            Outcome::Answer(Err(Error::Timeout)) => {
                Stats::add(&shared.stats.proposals_failed, 1);
                Err(shared.why_late(began_ms, self.limits.election_ms))
            }
            Outcome::Answer(answer) => answer,
            Outcome::Read(_) | Outcome::Lease(_) => unreachable!("a slot of a proposal gets an answer"),
        }
    }

    /// To whom a token was given, by the hash of its first half and its second half; None: this member does not know it.
    #[must_use]
    pub fn use_token(&self, hash: &TokenHash, index: LogIndex) -> Option<Issued> {
        self.shared.use_token(hash, index)
    }

    /// A view that holds everything that was acknowledged before the call. See the top of this file.
    ///
    /// # Errors
    /// `Timeout` if no leader confirmed itself in time; `RequestTooManyRequests`, `Stopped`.
    pub async fn linearizable(&self) -> Result<Arc<ReadView>, Error> {
        if !self.shared.reads_are_local() {
            self.round().await?;
        }
        Ok(self.read_view())
    }

    /// One shared ReadIndex round.
    async fn round(&self) -> Result<(), Error> {
        if self.shared.is_stopping() {
            return Err(Error::Stopped);
        }
        match self.mailbox.read(self.deadline_ms())?.await {
            Outcome::Read(outcome) => outcome,
            Outcome::Answer(_) | Outcome::Lease(_) => unreachable!("a slot of a read gets no answer"),
        }
    }

    /// Where the newest view stands, for reads that end on another thread.
    #[must_use]
    pub fn published(&self) -> &Published {
        &self.shared.published
    }

    /// The state as it is published now, to be read at the reader's pace.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if as many as are allowed are being read.
    pub fn backup(&self, format: BackupFormat) -> Result<Backup, Error> {
        Backup::begin(&self.shared, format, self.size().in_use).ok_or(Error::RequestTooManyRequests)
    }

    /// Applied entries from `first` on, up to `last` or some megabytes; what follows is kept for a while. None: the log does not
    /// have the first. Blocks.
    #[must_use]
    pub fn entries(&self, first: LogIndex, last: LogIndex) -> Option<Vec<LogEntry>> {
        let read = |from, to| match (self.log)(from, to) {
            Ok(entries) => Some(entries),
            Err(ReadError::Cut | ReadError::Unavailable) => None,
            Err(failed) => stop_process(failed),
        };
        // By itself, for who asks has it already, and must get on however large it is.
        let mut entries = read(first, (first <= last).then(|| first.next())?)?;
        entries.extend(read(first.next(), last.next())?);
        self.shared.shipped(first);
        Some(entries)
    }

    /// The newest view, without asking anyone.
    #[must_use]
    pub fn read_view(&self) -> Arc<ReadView> {
        self.shared.published.load_full()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    /// Whether clients may be served.
    #[must_use]
    pub fn readiness(&self) -> &super::ReadinessGate {
        &self.shared.readiness
    }

    /// Proposals that were made and not answered.
    #[must_use]
    pub fn proposals_pending(&self) -> usize {
        self.shared.in_flight.proposals()
    }

    /// What more clients may propose now.
    #[must_use]
    pub fn room_for_writes(&self) -> Load {
        self.shared.in_flight.free(Urgency::Bulk)
    }

    /// Room on the disk.
    #[must_use]
    pub fn space(&self) -> Space {
        self.shared.space.read()
    }

    /// For how long another member has been connected without a break; None: it is not.
    #[must_use]
    pub fn connected_for(&self, member: MemberId) -> Option<Duration> {
        let all = self.shared.stats.traffic();
        all.into_iter().find(|(other, _)| *other == member)?.1.connected_for()
    }

    /// What this leader knows of each member, as of a moment ago.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn progress(&self) -> Result<Survey, Error> {
        self.shared.progress().ok_or(Error::NotLeader)
    }

    /// Clients are sent away, because this member is about to be stopped.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.shared.is_draining()
    }

    /// The same, for those who wait for something.
    #[must_use]
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.shared.draining()
    }

    /// Sends clients away, lets another member lead, and makes the state durable; or serves clients again. Comes back when
    /// that is done, or when no other member took the lead in time.
    pub async fn drain(&self, undo: bool) {
        self.shared.set_draining(!undo);
        if undo {
            return;
        }
        if self.shared.leading() && !self.shared.is_sole() {
            self.events.push(Event::Abdicate);
            let until_ms = self.shared.now_ms() + 2 * self.limits.election_ms;
            while (self.shared.leading() || !self.shared.has_leader()) && self.shared.now_ms() < until_ms {
                tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
            }
        }
        let engine = self.engine.clone();
        // A flush takes as long as the disk does, and this task's runtime has others to serve.
        let flushed = tokio::task::spawn_blocking(move || engine.flush()).await;
        if let Err(error) = flushed {
            tracing::error!(target: "conclave", %error, "the flush of a drain ended");
        }
    }

    /// Bytes of the store.
    #[must_use]
    pub fn size(&self) -> Size {
        self.engine.size()
    }

    /// The size as the quota counts it. etcd's status fields and metrics report this one, because tools compare them with the quota.
    #[must_use]
    pub fn logical_size(&self) -> Size {
        let (physical, logical) = (self.size(), self.engine.logical_bytes());
        let in_use = u128::from(logical) * u128::from(physical.in_use) / u128::from(physical.on_disk.max(1));
        Size { on_disk: logical, in_use: u64::try_from(in_use).unwrap_or(logical) }
    }

    /// The alarms that stand, as far as this member has applied.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        alarm::all(&self.read_view().view)
    }

    /// Raises the CORRUPT alarm for a member, or for 0 if nobody knows which.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn report_corrupt(&self, member: MemberId) -> Result<(), Error> {
        let alarm = Alarm { kind: alarm::Kind::CORRUPT, member };
        self.propose_unchecked(None, chores::raise(alarm), Bytes::new()).await.map(drop)
    }

    /// What the cluster agreed upon, as far as this member has applied.
    #[must_use]
    pub fn agreed(&self) -> version::Agreed {
        version::cluster(&self.read_view().view)
    }

    /// Has everything compacted in the background. Comes back when it is done, and after [`DEFRAGMENT_WAIT`] at the latest:
    /// a small store, whose operator may want to disarm an alarm right after it, is done by then.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn defragment(&self) -> Result<(), Error> {
        let shared = &self.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped);
        }
        let asked = shared.reclaim.squeeze();
        let until = tokio::time::Instant::now() + DEFRAGMENT_WAIT;
        while !shared.reclaim.is_done(asked) && tokio::time::Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
        Ok(())
    }

    #[must_use]
    pub fn watch_inbox(&self) -> &Inbox {
        &self.shared.inbox
    }

    /// Hands leadership to the voter, and comes back when it leads. Nothing is begun with one that could not take it at
    /// once, for nobody leads meanwhile.
    ///
    /// # Errors
    /// `NotLeader`; `BadLeaderTransferee` if it is no voter of the cluster, or has never come; `Unhealthy` if it is silent
    /// or far behind; `TimeoutLeaderTransfer` if it does not lead when raft has given up.
    pub async fn move_leader(&self, to: MemberId) -> Result<(), Error> {
        let status = self.status();
        if status.leader != Some(status.member) {
            return Err(Error::NotLeader);
        }
        let target = members::get(&self.read_view().view, to);
        if target.is_none_or(|member| member.learner || member.joined == Joined::Awaited) {
            return Err(Error::BadLeaderTransferee);
        }
        if to == status.member {
            return Ok(());
        }
        let began_ms = self.shared.now_ms();
        loop {
            let (answer, answered) = oneshot::channel();
            self.events.push(Event::TransferLeader(to, answer));
            match answered.await.map_err(|_| Error::Stopped)? {
                Ok(()) => break,
                // The table says that it votes; raft is about to be told.
                Err(Error::BadLeaderTransferee) if self.shared.now_ms() < began_ms + self.limits.election_ms => {
                    tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
                }
                Err(error) => return Err(error),
            }
        }
        // Raft gives up after an election timeout; as much again is for the news of the new leader to come.
        let until_ms = self.shared.now_ms() + 2 * self.limits.election_ms;
        while self.status().leader != Some(to) {
            if self.shared.now_ms() >= until_ms {
                return Err(Error::TimeoutLeaderTransfer);
            }
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        }
        Ok(())
    }

    /// Renews; the TTL in ms, none: no such lease.
    ///
    /// # Errors
    /// `NoLeader` or `Timeout` if no leader confirmed itself in time; `RequestTooManyRequests`, `Stopped`.
    pub async fn lease_renew(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.session_renew(id, 0).await
    }

    /// As [`Handle::lease_renew`], for the holder of a session whose stream has that number.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`].
    pub async fn session_renew(&self, id: LeaseId, stream: u64) -> Result<Option<i64>, Error> {
        Ok(self.lease(id, LeaseWish::Renew { stream }).await?.map(|lease| lease.granted_ms))
    }

    /// The stream of a session's holder broke: it has `left_ms` to come by another one.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`]. Then the session lives for as long as its lease.
    pub async fn session_broke(&self, id: LeaseId, stream: u64, left_ms: u64) -> Result<(), Error> {
        self.lease(id, LeaseWish::Hasten { stream, left_ms }).await.map(|_| ())
    }

    /// None: no such lease.
    ///
    /// # Errors
    /// As for [`Handle::lease_renew`].
    pub async fn lease_remaining(&self, id: LeaseId) -> Result<Option<LeaseTime>, Error> {
        self.lease(id, LeaseWish::Nothing).await
    }

    /// By remaining time, if this member leads; who does not lead does not know it.
    #[must_use]
    pub fn leases_by_time(&self) -> Option<Vec<LeaseId>> {
        self.shared.keeper.with(self.shared.term(), |expiry| expiry.list()).ok()
    }

    async fn lease(&self, id: LeaseId, wish: LeaseWish) -> Result<Option<LeaseTime>, Error> {
        let shared = &self.shared;
        if shared.is_stopping() {
            return Err(Error::Stopped);
        }
        // The sole voter needs nobody to confirm that it leads.
        if shared.reads_are_local() {
            let (now_ms, renew) = (shared.now_ms(), wish.renews());
            let found = shared.keeper.with(shared.term(), |expiry| {
                wish.carry_out(expiry, id, now_ms);
                // Otherwise it waits at the desk until the log says that all is left of it.
                (!renew || expiry.is_settled(id)).then(|| lease_desk::look(expiry, id, renew, now_ms))
            });
            if let Ok(Some(lease)) = found {
                return Ok(lease);
            }
        }
        match self.mailbox.ask(id, wish, self.deadline_ms())?.await {
            Outcome::Lease(Err(Error::Timeout)) if !shared.has_leader() => Err(Error::NoLeader),
            Outcome::Lease(outcome) => outcome,
            Outcome::Answer(_) | Outcome::Read(_) => unreachable!("a slot of a question gets what is known of a lease"),
        }
    }
}

fn urgency(command: &command::Kind) -> Urgency {
    use command::Kind::{Alarm, Compact, LeaseRevoke, MemberJoin, MemberUpdate};
    match command {
        LeaseRevoke(_) | Alarm(_) | Compact(_) | MemberUpdate(_) | MemberJoin(_) => Urgency::Urgent,
        other if state::changes_membership(other) => Urgency::Urgent,
        _ => Urgency::Bulk,
    }
}
