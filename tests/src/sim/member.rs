//! The parts of a member that runs, and the glue that the server's threads are. Each function is one turn of one thread,
//! in the order of the thread that it stands for.

use std::{collections::VecDeque, sync::Arc};

use conclave_proto::conclave::raft::v1::command::Kind;
use conclave_server::{
    engine::Engine,
    node::{
        self, ArchiveDuty, Archives, Chores, ConfirmedReads, Driver, Effects, Identity, Input, Install, KeepLog,
        Keeper, LeaseDesk, LeaseTime, Message, Outgoing, Persist, Proposal, Publisher, Staging, Standing, Ticket,
        log::{EntryKind, LogEntry, LogOptions, LogReader, LogStore},
    },
    snapshot::ArchiveMeta,
    state::{Applied, Events, State},
    types::{LogIndex, MemberId, Revision, Term},
    watch::{self, Hub, HubOptions, Inbox},
};

use super::{
    disk::SimFolder,
    seen::{Slot, digest},
};

pub(super) const ELECTION_MS: u64 = 1_000;
/// What a client waits: etcd's request timeout.
pub(super) const TIMEOUT_MS: u64 = 5_000 + 2 * ELECTION_MS;
/// So little that followers which are away for a moment find the log cut, some for all that it is kept for them.
const KEEP: KeepLog = KeepLog { entries: 10, follower_entries: 30, bytes: 16 << 10, flush_entries: u64::MAX };
/// Tickets of clients are multiples of this: the low byte is a runtime's number, and the lease desk has its own.
pub(super) const TICKETS: u64 = 256;
pub(super) const FOLDER: &str = "log";
pub(super) const ARCHIVES: &str = "archive";
/// Segments so small that a short run fills several and cuts some.
pub(super) const LOG: LogOptions = LogOptions { segment_bytes: 32 << 10, log_id: 0, must_exist: false };

enum ApplyItem {
    /// The staged archive takes the place of the state. What was committed in front of it came before.
    Install(ArchiveMeta),
    /// The staged archive is of no use.
    Discard(ArchiveMeta),
    Entries(Vec<LogEntry>),
    Promoted(Term),
    Demoted,
}

/// A member between a start and a crash.
pub(super) struct Member {
    pub(super) identity: Identity,
    driver: Driver<SimFolder>,
    log: LogStore<SimFolder>,
    pub(super) reader: LogReader<SimFolder>,
    pub(super) state: State,
    engine: Engine,
    hub: Hub,
    pub(super) inbox: Inbox,
    pub(super) keeper: Keeper,
    desk: LeaseDesk,
    chores: Chores,
    /// Its disk has little room.
    pub(super) scarce: bool,
    pub(super) staging: Staging<SimFolder>,
    installing: Option<Install>,
    /// Archives that are held open for followers.
    pub(super) archives: Archives,
    /// The oldest entry that a follower needs.
    needed_from: Option<LogIndex>,
    inputs: Vec<Input>,
    to_log: VecDeque<Persist>,
    to_apply: VecDeque<ApplyItem>,
    pub(super) standing: Standing,
    local_reads_from: Option<LogIndex>,
    read_waits: Vec<ConfirmedReads>,
    /// What the driver was told of.
    told_applied: LogIndex,
    more: bool,
    /// Ticks that are due.
    pub(super) ticks: u64,
    next_look_ms: u64,
    dropped: Revision,
    /// Some of the history below it is still there.
    rewritten_next: Option<Revision>,
    cut: LogIndex,
}

/// What a member is made of.
pub(super) struct Parts {
    pub(super) identity: Identity,
    pub(super) driver: Driver<SimFolder>,
    pub(super) log: LogStore<SimFolder>,
    pub(super) state: State,
    pub(super) engine: Engine,
    pub(super) staging: Staging<SimFolder>,
    pub(super) applied: LogIndex,
    pub(super) chunk_bytes: usize,
    pub(super) level: u32,
}

/// The process died in the middle of a disk call.
#[derive(Debug)]
pub(super) struct Died;

/// What a turn of the raft thread did, in its order.
#[derive(Default)]
pub(super) struct RaftTurn {
    /// Where raft stands, if that changed.
    pub(super) standing: Option<Standing>,
    pub(super) stood: Standing,
    /// Archives that are to be carried to followers.
    pub(super) outgoing: Vec<Outgoing>,
    pub(super) sent: Vec<Message>,
    /// The log begins anew behind this.
    pub(super) log_begins: Option<(LogIndex, Term)>,
    pub(super) logged: Vec<Slot>,
    /// Reads that may be answered now.
    pub(super) ready: Vec<Ticket>,
    pub(super) confirmed: u64,
    pub(super) rejected: Vec<(Ticket, conclave_server::error::Error)>,
    /// What is known of leases that were asked about.
    pub(super) told: Vec<(Ticket, Option<LeaseTime>)>,
}

/// What a turn of the apply thread did.
#[derive(Default)]
pub(super) struct ApplyTurn {
    pub(super) applied: Vec<(LogEntry, Applied)>,
    pub(super) ready: Vec<Ticket>,
    /// The table of members is another one now.
    pub(super) members_changed: bool,
    /// The state is another member's now.
    pub(super) installed: bool,
}

impl Member {
    pub(super) fn new(parts: Parts) -> Self {
        let Parts { identity, driver, log, state, engine, staging, applied, chunk_bytes, level } = parts;
        let hub_options = HubOptions {
            catch_up_bytes: 2_000,
            ring_bytes: 3_000,
            ..HubOptions::new(identity.cluster, identity.member)
        };
        let hub = Hub::new(hub_options, &state.read_view());
        Self {
            identity,
            driver,
            reader: log.reader(),
            log,
            state,
            engine,
            hub,
            inbox: Inbox::new(256, 4_000),
            keeper: Keeper::new(ELECTION_MS),
            desk: LeaseDesk::default(),
            chores: chores(identity.member, level),
            scarce: false,
            staging,
            installing: None,
            archives: Archives::in_chunks_of(chunk_bytes),
            needed_from: None,
            inputs: Vec::new(),
            to_log: VecDeque::new(),
            to_apply: VecDeque::new(),
            standing: Standing::default(),
            local_reads_from: None,
            read_waits: Vec::new(),
            told_applied: applied,
            // The raft thread drives once before it waits.
            more: true,
            ticks: 0,
            next_look_ms: 0,
            dropped: Revision::NEVER,
            rewritten_next: None,
            cut: LogIndex(0),
        }
    }

    pub(super) fn input(&mut self, input: Input) {
        self.inputs.push(input);
    }

    pub(super) fn raft_waits(&self) -> bool {
        self.more || self.ticks > 0 || !self.inputs.is_empty()
    }

    pub(super) fn log_waits(&self) -> usize {
        self.to_log.len()
    }

    pub(super) fn apply_waits(&self) -> usize {
        self.to_apply.len() + usize::from(self.installing.is_some())
    }

    pub(super) fn flush(&self) {
        self.engine.flush();
    }

    pub(super) fn installs(&self) -> bool {
        self.installing.is_some()
    }

    /// Items behind an installation, if there is one.
    pub(super) fn items_wait(&self) -> usize {
        self.to_apply.len()
    }

    pub(super) fn wants_mark(&self) -> bool {
        self.log.wants_mark()
    }

    /// The clock of the raft thread: ticks that are due, and now and then what the member proposes itself.
    fn periodic(
        &mut self,
        now_ms: u64,
        inputs: &mut Vec<Input>,
        encode: impl Fn(Identity, Term, Kind) -> bytes::Bytes,
    ) {
        let ticks = std::mem::take(&mut self.ticks);
        inputs.extend((0..ticks).map(|_| Input::Tick));
        if ticks == 0 || now_ms < self.next_look_ms {
            return;
        }
        // `keeper::LOOK_MS`.
        self.next_look_ms = now_ms + 100;
        self.needed_from = self.driver.needed_from(now_ms);
        let stalled = self.archives.look(&self.standing, &self.driver.followers(now_ms), now_ms);
        inputs.extend(stalled.into_iter().map(|to| Input::ArchiveSent { to, ok: false }));
        if self.driver.has_applied_what_was_left() {
            let term = self.standing.term;
            let expired: Vec<_> = self.keeper.due(term, now_ms);
            if !expired.is_empty() {
                let commands = expired.into_iter().map(|kind| encode(self.identity, term, kind)).collect();
                inputs.push(Input::ProposeAsLeader(commands));
            }
        }
        self.own_proposals(now_ms, inputs, encode);
    }

    /// `RaftThread::own_proposals`.
    fn own_proposals(
        &mut self,
        now_ms: u64,
        inputs: &mut Vec<Input>,
        encode: impl Fn(Identity, Term, Kind) -> bytes::Bytes,
    ) {
        let Standing { term, leading, leader, .. } = self.driver.standing();
        let published = self.state.published();
        let decided = self.chores.of_leader(now_ms, &published, leading);
        if !decided.is_empty() {
            let commands = decided.into_iter().map(|kind| encode(self.identity, term, kind)).collect();
            inputs.push(Input::ProposeAsLeader(commands));
        }
        if leader.is_some() {
            let said = self.chores.of_member(now_ms, &published, self.scarce);
            let proposals: Vec<_> = said
                .into_iter()
                .map(|kind| Proposal { ticket: Ticket(0), data: encode(self.identity, term, kind) })
                .collect();
            if !proposals.is_empty() {
                inputs.push(Input::Propose(proposals));
            }
        }
    }

    /// The raft thread: all inputs that wait, one drive, effects in the order that `drive` demands.
    pub(super) fn raft_turn(&mut self, now_ms: u64) -> RaftTurn {
        let mut inputs = std::mem::take(&mut self.inputs);
        self.periodic(now_ms, &mut inputs, encode_own);
        let applied = self.state.applied().0;
        if applied > self.told_applied {
            self.told_applied = applied;
            inputs.push(Input::Applied(applied));
        }
        let effects = self.driver.drive(now_ms, inputs);
        self.carry_out(effects, now_ms)
    }

    fn carry_out(&mut self, mut effects: Effects, now_ms: u64) -> RaftTurn {
        let mut turn = RaftTurn::default();
        let (cluster, published) = (self.identity.cluster, self.state.published());
        let duty = ArchiveDuty::of(&mut effects, &self.archives, cluster, &published, now_ms);
        self.to_apply.extend(duty.install.map(ApplyItem::Install));
        self.to_apply.extend(duty.discard.map(ApplyItem::Discard));
        self.inputs.extend(duty.opened.into_iter().map(|(to, archive)| Input::ArchiveOffered { to, archive }));
        self.inputs.extend(duty.closed.into_iter().map(|to| Input::ArchiveSent { to, ok: false }));
        turn.outgoing = duty.outgoing;
        turn.outgoing.extend(duty.rescues);
        self.more = effects.more;
        let before = std::mem::replace(&mut self.standing, effects.standing);
        turn.stood = before;
        turn.standing = (before != effects.standing).then_some(effects.standing);
        self.local_reads_from = effects.local_reads_from;
        if effects.standing.leading != before.leading {
            let leads = effects.standing.leading;
            self.to_apply.push_back(if leads {
                ApplyItem::Promoted(effects.standing.term)
            } else {
                ApplyItem::Demoted
            });
        }
        self.desk.take(&self.keeper, effects.standing.term, now_ms, effects.asked);
        turn.sent = effects.send;
        for fetch in effects.fetch {
            // The feeder thread, without its rests.
            let entries = fetch.read(&self.reader).expect("a log that is not rotten");
            self.inputs.push(Input::Fetched { fetch, entries });
        }
        if let Some(persist) = effects.persist {
            turn.log_begins = persist.batch.reset;
            turn.logged = persist.batch.entries.iter().map(slot).collect();
            self.to_log.push_back(persist);
        }
        if !effects.committed.is_empty() {
            self.to_apply.push_back(ApplyItem::Entries(effects.committed));
        }
        if let Some(reads) = effects.reads {
            turn.confirmed = reads.tickets.len() as u64;
            if self.state.applied().0 < reads.index {
                self.read_waits.push(reads);
            } else {
                turn.ready = self.deliver(reads.tickets, now_ms);
            }
        }
        self.desk.forget(effects.lapsed);
        turn.told = effects.told;
        turn.rejected = effects.rejected;
        turn
    }

    /// Where reads wait that may be answered: those of the lease desk have answers for others.
    fn deliver(&mut self, ready: Vec<Ticket>, now_ms: u64) -> Vec<Ticket> {
        let (desk, clients): (Vec<_>, Vec<_>) = ready.into_iter().partition(|ticket| ticket.0 % TICKETS != 0);
        let told = self.desk.confirmed(&self.keeper, now_ms, desk);
        if !told.is_empty() {
            self.inputs.push(Input::Told(told));
        }
        clients
    }

    /// The log thread: merges the first `count` batches into one sync. Returns what was held back for it.
    pub(super) fn log_turn(&mut self, count: usize) -> Result<Vec<Message>, Died> {
        let mut batches = self.to_log.drain(..count);
        let mut all = batches.next().expect("something waits");
        for later in batches {
            all.batch.merge(later.batch);
            all.held.merge(later.held);
        }
        let persisted = self.log.persist(&all.batch).map_err(|_| Died)?;
        let sent = all.held.release(&persisted);
        self.inputs.push(Input::Persisted(persisted));
        self.log.prepare().map_err(|_| Died)?;
        Ok(sent)
    }

    /// The log thread when nothing came for a while.
    pub(super) fn mark_turn(&mut self) -> Result<(), Died> {
        if self.log.wants_mark() { self.log.write_mark().map_err(|_| Died) } else { Ok(()) }
    }

    /// The apply thread: the first `count` items, entries that follow each other in one batch; or a step of an
    /// installation, behind which everything waits.
    pub(super) fn apply_turn(&mut self, count: usize, now_ms: u64) -> Result<ApplyTurn, Died> {
        let mut turn = ApplyTurn::default();
        if let Some(mut install) = self.installing.take() {
            if install.step(&mut self.staging, &mut self.state).map_err(|_| Died)? {
                (turn.installed, turn.members_changed) = (true, true);
                self.inbox.publish(self.state.read_view().position.revision, watch::Published::TooMany);
                self.let_reads_go(now_ms, &mut turn);
            } else {
                self.installing = Some(install);
            }
            return Ok(turn);
        }
        let mut batch = Vec::new();
        for _ in 0..count {
            match self.to_apply.pop_front().expect("as many wait") {
                ApplyItem::Install(archive) => {
                    self.apply(std::mem::take(&mut batch), now_ms, &mut turn);
                    self.installing = Some(Install::new(&mut self.staging, &archive));
                    break;
                }
                ApplyItem::Discard(archive) => self.staging.discard(&archive).map_err(|_| Died)?,
                ApplyItem::Entries(entries) => batch.extend(entries),
                ApplyItem::Promoted(term) => {
                    self.apply(std::mem::take(&mut batch), now_ms, &mut turn);
                    self.keeper.promote(term, &self.state.read_view(), now_ms);
                }
                ApplyItem::Demoted => {
                    self.apply(std::mem::take(&mut batch), now_ms, &mut turn);
                    self.keeper.demote();
                }
            }
        }
        self.apply(batch, now_ms, &mut turn);
        Ok(turn)
    }

    fn apply(&mut self, entries: Vec<LogEntry>, now_ms: u64, turn: &mut ApplyTurn) {
        if entries.is_empty() {
            return;
        }
        let decoded = entries.iter().cloned().map(node::decode).collect();
        self.state.set_watched(self.inbox.is_watched());
        let applied = self.state.apply(decoded).expect("the member understands its own entries");
        assert_eq!(applied.len(), entries.len(), "raft hands out each entry once");
        for one in &applied {
            match &one.effects.events {
                Events::None => {}
                Events::Changes(changes) => {
                    self.inbox.publish(one.revision, watch::Published::Changes(Arc::clone(changes)));
                }
                Events::TooMany => self.inbox.publish(one.revision, watch::Published::TooMany),
            }
            turn.members_changed |= one.effects.members_changed;
            if let Some(effect) = &one.effects.reconfigured {
                self.inputs.push(Input::Reconfigured { index: one.index, effect: effect.clone() });
            }
        }
        self.keeper.follow(applied.iter().flat_map(|one| one.effects.leases.iter().copied()), now_ms);
        let told = self.desk.settled(&self.keeper, now_ms);
        if !told.is_empty() {
            self.inputs.push(Input::Told(told));
        }
        self.let_reads_go(now_ms, turn);
        turn.applied.extend(entries.into_iter().zip(applied));
    }

    fn let_reads_go(&mut self, now_ms: u64, turn: &mut ApplyTurn) {
        let index = self.state.applied().0;
        let mut ready = Vec::new();
        self.read_waits.retain_mut(|reads| {
            let waits = reads.index > index;
            if !waits {
                ready.append(&mut reads.tickets);
            }
            waits
        });
        turn.ready.extend(self.deliver(ready, now_ms));
    }

    /// The watch thread; whether there is more to do.
    pub(super) fn watch_turn(&mut self, now_ms: u64) -> bool {
        let published = self.state.published();
        self.hub.step(&self.inbox, &|| published.load_full(), now_ms)
    }

    /// The reclaim thread; whether the log was cut. It is not cut above `keep`.
    pub(super) fn reclaim_turn(&mut self, flush: bool, keep: LogIndex) -> Result<bool, Died> {
        if flush {
            self.engine.flush();
        }
        // `GivingBack`: what whole files did not take along is rewritten later, and a crash may come between.
        if let Some(floor) = self.rewritten_next.take() {
            self.engine.rewrite_history(floor);
        }
        let bytes_from = |index| self.reader.bytes_from(index);
        let (engine, archives) = (&self.engine, &self.archives);
        let (follower, rest) = (self.needed_from, |floor| self.rewritten_next = Some(floor));
        let cut = node::give_back_among(engine, archives, follower, &KEEP, bytes_from, &mut self.dropped, rest);
        let cut = cut.min(keep);
        if cut <= self.cut {
            return Ok(false);
        }
        self.cut = cut;
        let before = self.reader.first_index();
        self.log.cut_below(cut).map_err(|_| Died)?;
        Ok(self.reader.first_index() > before)
    }

    /// Whether `Handle::linearizable` would answer from the published view now, without a round.
    pub(super) fn reads_are_local(&self) -> bool {
        self.local_reads_from.is_some_and(|from| self.state.applied().0 >= from)
    }

    pub(super) fn leases(&self) -> usize {
        conclave_server::lease::all(&self.state.read_view().view).len()
    }
}

/// How often a leader looks whether a downgrade is done; etcd's default.
const DOWNGRADE_CHECK_MS: u64 = 5_000;

/// What the server's member says of itself.
fn chores(member: MemberId, level: u32) -> Chores {
    let publisher = Publisher::new(member, format!("m{member}"), vec![format!("http://m{member}:2379")]);
    Chores::new(member, level, publisher, None, DOWNGRADE_CHECK_MS)
}

fn encode_own(identity: Identity, term: Term, kind: Kind) -> bytes::Bytes {
    super::turns::encode(identity, Ticket(0), term, bytes::Bytes::new(), None, kind)
}

pub(super) fn slot(entry: &LogEntry) -> Slot {
    let change = entry.kind != EntryKind::Normal;
    Slot { index: entry.index, term: entry.term, digest: digest(&entry.data), change }
}
