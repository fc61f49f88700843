//! A single-threaded test cluster with in-memory disks. Tests trigger each step of Raft, disk, network and apply.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Write as _,
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use conclave_state::{
    members::{Change, Configuration},
    mvcc::{Position, ReadView},
    state::Reconfigured,
};
use conclave_storage::{
    engine::Engine,
    fs::LogIo,
    types::{LogIndex, MemberId, Revision, Term},
};
use conclave_wire::{conclave::raft::v1 as entry, etcdserverpb::PutRequest};
use prost::Message as _;

use crate::{
    lease::{lessor::Lessor, pending_queries::PendingLeaseQueries},
    log::{EntryKind, HardState, LogBatch, LogEntry, LogOptions, LogStore},
    raft::{
        core::{self, FeedConfig, Fetch},
        driver::{Driver, DriverConfig, Effects, Elections, Input, Persist, Proposal, RecoveryTarget, TICK_MS},
        message::{LeaseTime, Message},
        request::RequestToken,
    },
    startup::reconcile::{self, StatePosition},
};

type Files = BTreeMap<String, Arc<Mutex<Vec<u8>>>>;

/// Everything that was written survives a restart.
#[derive(Clone, Debug, Default)]
pub struct MemoryIo(pub(crate) Arc<Mutex<Files>>);

impl LogIo for MemoryIo {
    type File = Arc<Mutex<Vec<u8>>>;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().keys().cloned().collect())
    }
    fn create(&self, name: &str) -> io::Result<Self::File> {
        Ok(Arc::clone(self.0.lock().unwrap().entry(name.to_owned()).or_default()))
    }
    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.lock().unwrap().get(name).cloned().ok_or(io::ErrorKind::NotFound.into())
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.0.lock().unwrap();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }
    fn unlink(&self, name: &str) -> io::Result<()> {
        self.0.lock().unwrap().remove(name);
        Ok(())
    }
    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self, file: &Self::File) -> io::Result<u64> {
        Ok(file.lock().unwrap().len() as u64)
    }
    fn read_at(&self, file: &Self::File, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let file = file.lock().unwrap();
        let from = usize::try_from(offset).unwrap();
        let bytes = file.get(from..from + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(bytes);
        Ok(())
    }
    fn write_at(&self, file: &Self::File, offset: u64, buf: &[u8]) -> io::Result<()> {
        let mut file = file.lock().unwrap();
        let from = usize::try_from(offset).unwrap();
        let len = file.len().max(from + buf.len());
        file.resize(len, 0);
        file[from..from + buf.len()].copy_from_slice(buf);
        Ok(())
    }
    fn sync_data(&self, _file: &Self::File) -> io::Result<()> {
        Ok(())
    }
}

/// One member's persistent and running state.
pub(crate) struct Member {
    pub(crate) id: MemberId,
    io: MemoryIo,
    seed: u64,
    boots: u64,
    pub(crate) running: Option<Running>,
    /// The applied entries. The first `flushed` of them survive a crash.
    pub(crate) applied: Vec<LogEntry>,
    pub(crate) flushed: usize,
    /// Raft's membership after each entry that changed it.
    memberships: Vec<(LogIndex, Configuration)>,
}

impl Member {
    /// Creates a stopped member with an empty disk.
    fn new(id: MemberId, seed: u64) -> Self {
        Self {
            id,
            io: MemoryIo::default(),
            seed,
            boots: 0,
            running: None,
            applied: Vec::new(),
            flushed: 0,
            memberships: Vec::new(),
        }
    }
}

/// The state that a member loses in a crash.
pub struct Running {
    pub driver: Driver<MemoryIo>,
    pub store: LogStore<MemoryIo>,
    pub(crate) to_persist: VecDeque<Persist>,
    pub to_apply: VecDeque<LogEntry>,
    pub(crate) to_fetch: VecDeque<Fetch>,
    /// Highest index that was handed out as committed.
    committed: LogIndex,
    pub(crate) lessor: Lessor,
    pub(crate) pending_queries: PendingLeaseQueries,
    /// A pending promotion (with its term) or demotion, for the next apply.
    promotion: Option<Option<Term>>,
    /// Rounds of lease queries whose index is not yet applied.
    rounds: Vec<(LogIndex, Vec<RequestToken>)>,
}

pub struct Group {
    pub(crate) members: Vec<Member>,
    voters: Vec<MemberId>,
    pub network: Vec<Message>,
    /// Messages with a long delay.
    pub(crate) delayed: Vec<Message>,
    /// Links that lose everything: (from, to).
    pub(crate) cut: BTreeSet<(u64, u64)>,
    pub now_ms: u64,
    pub(crate) confirmed: Vec<(MemberId, LogIndex, Vec<RequestToken>)>,
    pub(crate) rejected: Vec<(RequestToken, conclave_state::error::Error)>,
    /// The lease responses that each member's handlers received.
    pub(crate) lease_responses: Vec<(MemberId, RequestToken, Option<LeaseTime>)>,
    /// Snapshots that leaders were asked to send to recovering members.
    pub(crate) recoveries: Vec<RecoveryTarget>,
    /// The table of leases that a new leader reads.
    pub(crate) leases: Engine,
    pub(crate) elections: Elections,
    next_token: u64,
}

const LOG: LogOptions = LogOptions { segment_bytes: 64 << 10, log_id: 7, must_exist: false };

impl Group {
    /// n1 leads n2 and n3 in term 1, with a few entries.
    pub fn with_leader() -> Self {
        let mut group = Self::new(3, 1);
        (1..=3).for_each(|id| drop(group.start(id)));
        group.tick(1, 199);
        group.settle();
        group.propose(1, &["a", "b", "c"]);
        group.settle();
        group
    }

    pub fn new(members: u64, seed: u64) -> Self {
        let voters: Vec<_> = (1..=members).map(MemberId).collect();
        let members = voters.iter().map(|&id| Member::new(id, seed.wrapping_mul(1_000).wrapping_add(id.0))).collect();
        Self {
            members,
            voters,
            network: Vec::new(),
            delayed: Vec::new(),
            cut: BTreeSet::new(),
            now_ms: 0,
            confirmed: Vec::new(),
            rejected: Vec::new(),
            lease_responses: Vec::new(),
            recoveries: Vec::new(),
            leases: Engine::memory(),
            elections: Elections { early: false, pre_vote: true },
            next_token: 0,
        }
    }

    pub(crate) fn member(&mut self, id: u64) -> &mut Member {
        &mut self.members[usize::try_from(id - 1).unwrap()]
    }

    pub fn running(&mut self, id: u64) -> &mut Running {
        self.member(id).running.as_mut().expect("the member runs")
    }

    /// Starts a member from its disk, as the server does.
    pub fn start(&mut self, id: u64) -> String {
        let initial = Configuration::of_voters(&self.voters);
        let elections = self.elections;
        let member = self.member(id);

        // A crash loses the state that was not flushed.
        member.boots += 1;
        member.applied.truncate(member.flushed);
        let last = member.applied.last().map_or(LogIndex(0), |last| last.index);
        member.memberships.retain(|(index, _)| *index <= last);
        let conf_state = member.memberships.last().map_or(initial, |(_, now)| now.clone()).encode().to_vec();
        let (store, recovered) = LogStore::open(member.io.clone(), LOG).unwrap();
        let applied = member.applied.last().map_or((LogIndex(0), Term(0)), |last| (last.index, last.term));
        let reader = store.reader();
        let start = reconcile::fit(
            &recovered,
            |index| reader.term(index),
            StatePosition { applied, unfinished: None, conf_state },
        )
        .unwrap();

        let config = DriverConfig {
            member: member.id,
            boot: member.boots,
            heartbeat_ms: 100,
            election_ms: 1_000,
            proposal_timeout_ms: 7_000,
            feed: FeedConfig::default(),
            elections,
            seed: member.seed + member.boots,
        };
        let HardState { term, commit, .. } = start.hard_state;
        let driver = Driver::new(config, &start, store.reader()).unwrap();
        member.running = Some(Running {
            driver,
            store,
            to_persist: VecDeque::new(),
            to_apply: VecDeque::new(),
            to_fetch: VecDeque::new(),
            committed: applied.0,
            lessor: Lessor::new(1_000),
            pending_queries: PendingLeaseQueries::default(),
            promotion: None,
            rounds: Vec::new(),
        });
        format!("n{id} starts at term={term} commit={commit} applied={} last={}\n", applied.0, recovered.last)
            + &self.drive(id, vec![])
    }

    /// Crashes a member, losing unpersisted entries and unflushed state.
    pub(crate) fn stop(&mut self, id: u64) {
        self.member(id).running = None;
    }

    pub fn propose(&mut self, id: u64, data: &[&str]) -> String {
        let mut proposals = Vec::new();
        for text in data {
            self.next_token += 1;
            let request_id = entry::RequestId { member: id, boot: self.member(id).boots, sequence: self.next_token };
            proposals.push(Proposal::new(RequestToken(self.next_token), put(text, request_id)));
        }
        self.drive(id, vec![Input::Propose(proposals)])
    }

    /// Adds a new member that has an empty disk and knows the initial members.
    pub fn add_new_member(&mut self) {
        let id = MemberId(self.members.len() as u64 + 1);
        self.members.push(Member::new(id, 7_000 + id.0));
    }

    /// Raft's membership as a member has applied it.
    pub(crate) fn membership(&mut self, id: u64) -> String {
        let initial = Configuration::of_voters(&self.voters);
        let now = self.member(id).memberships.last().map_or(&initial, |(_, now)| now);
        let list = |name: &str, ids: &BTreeSet<MemberId>| {
            let ids: String = ids.iter().map(|id| format!(" {id}")).collect();
            if ids.is_empty() { String::new() } else { format!(" {name}{ids}") }
        };
        format!(
            "n{id}:{}{}{}\n",
            list("voters", now.voters()),
            list("learners", now.learners()),
            list("outgoing", now.outgoing())
        )
    }

    /// Proposes a membership change on a member, as a client would.
    pub fn change(&mut self, id: u64, kind: entry::command::Kind) -> String {
        self.next_token += 1;
        let request_id = entry::RequestId { member: id, boot: self.member(id).boots, sequence: self.next_token };
        let header = entry::Header { required_level: 1, request_id: Some(request_id), ..entry::Header::default() };
        let entry = entry::Entry { header: Some(header), command: Some(entry::Command { kind: Some(kind) }) };
        let proposal = Proposal::new(RequestToken(self.next_token), Bytes::from(entry.encode_to_vec()));
        self.drive(id, vec![Input::Propose(vec![proposal])])
    }

    /// Drives Raft until it has no more work, and returns a trace of the effects.
    pub fn drive(&mut self, id: u64, inputs: Vec<Input>) -> String {
        let mut out = String::new();
        let mut inputs = Some(inputs);
        loop {
            let now_ms = self.now_ms;
            let before = self.running(id).driver.raft_status();
            let effects = self.running(id).driver.drive(now_ms, inputs.take().unwrap_or_default());
            if effects.raft_status != before {
                writeln!(out, "n{id} {}", raft_status(&effects)).unwrap();
            }
            if effects.raft_status.leading != before.leading {
                self.running(id).promotion = Some(effects.raft_status.leading.then_some(effects.raft_status.term));
            }
            let more = effects.more;
            self.execute(id, effects, &mut out);
            if !more {
                return out;
            }
        }
    }

    fn execute(&mut self, id: u64, mut effects: Effects, out: &mut String) {
        let now_ms = self.now_ms;
        let applied = self.member(id).applied.last().map_or(LogIndex(0), |last| last.index);
        let Running { pending_queries, lessor, .. } = self.running(id);
        let early_responses = pending_queries.step(lessor, now_ms, applied, &mut effects);

        self.lease_responses
            .extend(effects.lease_responses.into_iter().map(|(token, lease)| (MemberId(id), token, lease)));
        self.recoveries.extend(effects.recoveries);
        for message in effects.send {
            writeln!(out, "{}", show(&message)).unwrap();
            self.network.push(message);
        }
        for to in effects.wants_snapshot {
            writeln!(out, "n{id} needs a snapshot for n{to}").unwrap();
        }
        for fetch in effects.fetch {
            writeln!(out, "n{id} fetches from {}", fetch.from).unwrap();
            self.running(id).to_fetch.push_back(fetch);
        }

        if let Some(persist) = effects.persist {
            let held = if persist.held.is_empty() { "" } else { " (holds messages)" };
            let entries = entries(&persist.batch.entries);
            let hard = persist.batch.hard_state.map(|hard| {
                format!(" term={} vote={} commit={}", hard.term, hard.vote.map_or(0, |vote| vote.0), hard.commit)
            });
            let (ready, hard) = (persist.batch.ready, hard.unwrap_or_default());
            writeln!(out, "n{id} persist {ready}:{hard}{entries}{held}").unwrap();
            self.running(id).to_persist.push_back(persist);
        }

        if !effects.committed.is_empty() {
            writeln!(out, "n{id} committed{}", entries(&effects.committed)).unwrap();
        }
        for entry in effects.committed {
            let running = self.running(id);
            assert_eq!(entry.index, running.committed.next(), "committed entries come in order, each once");
            assert!(
                entry.index <= running.store.reader().last_index(),
                "an entry is committed here only once it is durable here"
            );
            running.committed = entry.index;
            running.to_apply.push_back(entry);
        }

        if let Some(reads) = effects.reads {
            let (rounds, reads_of_handlers): (Vec<_>, Vec<_>) =
                reads.tokens.into_iter().partition(|token| token.is_lease_query());
            if !rounds.is_empty() {
                self.running(id).rounds.push((reads.index, rounds));
            }
            if !reads_of_handlers.is_empty() {
                let tokens: Vec<_> = reads_of_handlers.iter().map(|token| token.0).collect();
                writeln!(out, "n{id} reads {tokens:?} wait for {}", reads.index).unwrap();
                self.confirmed.push((MemberId(id), reads.index, reads_of_handlers));
            }
        }
        for (token, error) in effects.rejected {
            writeln!(out, "n{id} rejects {}: {error}", token.0).unwrap();
            self.rejected.push((token, error));
        }
        for (from, reason) in effects.invalid_messages {
            writeln!(out, "n{id} does not listen to n{from}: {reason}").unwrap();
        }
        if !early_responses.is_empty() {
            *out += &self.drive(id, vec![Input::LeaseResponses(early_responses)]);
        }
    }

    /// The log thread: merges the first `count` batches that wait, syncs, releases, reports.
    pub fn persist(&mut self, id: u64, count: usize) -> String {
        let running = self.running(id);
        let Some(mut merged) = running.to_persist.pop_front() else { return String::new() };
        for _ in 1..count {
            let Some(later) = running.to_persist.pop_front() else { break };
            merged.batch.merge(later.batch);
            merged.held.merge(later.held);
        }

        let persisted = running.store.persist(&merged.batch).unwrap();
        let mut out = String::new();
        for message in merged.held.release(&persisted) {
            writeln!(out, "{} (released)", show(&message)).unwrap();
            self.network.push(message);
        }
        out + &self.drive(id, vec![Input::Persisted(persisted)])
    }

    /// Acts as the catch-up reader: serves the oldest fetch.
    pub(crate) fn feed(&mut self, id: u64) -> String {
        let running = self.running(id);
        let Some(fetch) = running.to_fetch.pop_front() else { return String::new() };
        let entries = fetch.read(&running.store.reader()).unwrap();
        self.drive(id, vec![Input::Fetched { fetch, entries }])
    }

    /// Acts as the apply thread: applies up to `count` entries, then completes the lease queries that waited for them.
    pub fn apply(&mut self, id: u64, count: usize) -> String {
        let now_ms = self.now_ms;
        let leases = self.leases.view();
        let member = &mut self.members[usize::try_from(id - 1).unwrap()];
        let running = member.running.as_mut().expect("the member runs");
        match running.promotion.take() {
            Some(Some(term)) => {
                let position = Position { revision: Revision(1), compacted: Revision::NEVER };
                let view = ReadView { applied: LogIndex(0), position, is_auth_enabled: false, view: leases };
                running.lessor.promote(term, &view, now_ms);
            }
            Some(None) => running.lessor.demote(),
            None => {}
        }

        let count = count.min(running.to_apply.len());
        let entries: Vec<_> = running.to_apply.drain(..count).collect();
        running.lessor.follow(entries.iter().filter_map(super::leases::effect), now_ms);
        let before = Configuration::of_voters(&self.voters);
        let responses: Vec<_> =
            entries.iter().filter_map(|entry| reconfigured(entry, &before, &mut member.memberships)).collect();
        member.applied.extend(entries);
        let index = member.applied.last().map_or(LogIndex(0), |last| last.index);

        let done: Vec<_> =
            running.rounds.extract_if(.., |(needs, _)| *needs <= index).flat_map(|(_, round)| round).collect();
        let mut lease_responses = running.pending_queries.confirmed(&running.lessor, now_ms, done);
        lease_responses.extend(running.pending_queries.settled(&running.lessor, now_ms));

        let mut inputs = Vec::new();
        if count > 0 {
            inputs.push(Input::Applied(index));
        }
        // Report membership results after the applied index, as the apply thread may.
        inputs.extend(responses);
        if !lease_responses.is_empty() {
            inputs.push(Input::LeaseResponses(lease_responses));
        }
        if inputs.is_empty() { String::new() } else { self.drive(id, inputs) }
    }

    /// Restarts a member without its acknowledged entries after `last`, as if they were above the sync watermark and
    /// lost.
    pub(crate) fn forget(&mut self, id: u64, last: u64) -> String {
        self.stop(id);
        let member = self.member(id);
        member.flushed = 0;
        let (store, recovered) = LogStore::open(member.io.clone(), LOG).unwrap();
        let entries = store.reader().read(LogIndex(1), LogIndex(last + 1), u64::MAX).unwrap();
        member.io = MemoryIo::default();
        let (mut store, _) = LogStore::open(member.io.clone(), LOG).unwrap();
        let hard_state =
            HardState { commit: LogIndex(last.min(recovered.hard_state.commit.0)), ..recovered.hard_state };
        let batch = LogBatch { ready: 1, entries, hard_state: Some(hard_state), ..LogBatch::default() };
        let _ = store.persist(&batch).unwrap();
        self.start(id)
    }

    /// Delivers the queued message at position `index`.
    pub fn deliver(&mut self, index: usize) -> String {
        let message = self.network.remove(index);
        let to = message.to.0;
        if self.member(to).running.is_none() || self.cut.contains(&(message.from.0, to)) {
            return String::new();
        }
        self.drive(to, vec![Input::Message(message)])
    }

    pub fn tick(&mut self, id: u64, count: u64) -> String {
        (0..count).map(|_| self.drive(id, vec![Input::Tick])).collect()
    }

    /// Advances time on all running members and returns their status.
    pub fn wait(&mut self, ms: u64) -> String {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            for id in 1..=self.members.len() as u64 {
                if self.member(id).running.is_some() {
                    self.tick(id, 1);
                }
            }
            self.settle();
        }
        self.raft_statuses()
    }

    /// Returns the Raft status of each running member.
    pub(crate) fn raft_statuses(&mut self) -> String {
        let mut out = String::new();
        for member in &self.members {
            let Some(running) = &member.running else { continue };
            let status = running.driver.raft_status();
            let leader = status.leader.map_or_else(|| "nobody".to_owned(), |leader| format!("n{leader}"));
            writeln!(out, "n{}: term={} leader={leader} commit={}", member.id, status.term, status.commit).unwrap();
        }
        out
    }

    pub fn reads_confirmed(&mut self) -> String {
        let show = |(member, index, tokens): (MemberId, LogIndex, Vec<RequestToken>)| {
            let tokens: Vec<_> = tokens.iter().map(|token| token.0).collect();
            format!("n{member} reads {tokens:?} wait for {index}\n")
        };
        self.confirmed.drain(..).map(show).collect()
    }

    /// The keys that were put, as each member applied them.
    pub(crate) fn keys(&mut self) -> String {
        let mut out = String::new();
        for member in &self.members {
            let keys: Vec<_> =
                member.applied.iter().map(|entry| text(&entry.data).0).filter(|key| !key.is_empty()).collect();
            writeln!(out, "n{}: {}", member.id, keys.join(" ")).unwrap();
        }
        out
    }

    /// Runs all pending work without advancing time.
    pub fn settle(&mut self) -> String {
        let mut out = String::new();
        loop {
            let before = out.len();
            let mut busy = false;
            for id in 1..=self.members.len() as u64 {
                if self.member(id).running.is_none() {
                    continue;
                }
                let running = self.running(id);
                busy |= !running.to_persist.is_empty() || !running.to_apply.is_empty() || !running.rounds.is_empty();
                busy |= !running.to_fetch.is_empty();
                out += &self.feed(id);
                out += &self.persist(id, usize::MAX);
                out += &self.apply(id, usize::MAX);
            }
            while !self.network.is_empty() {
                busy = true;
                out += &self.deliver(0);
            }
            if out.len() == before && !busy {
                return out;
            }
        }
    }
}

fn command(data: &Bytes) -> Option<entry::command::Kind> {
    entry::Entry::decode(data.clone()).ok()?.command?.kind
}

/// Models the state machine's result for a configuration change. Accepts every valid change.
fn reconfigured(
    entry: &LogEntry,
    initial: &Configuration,
    memberships: &mut Vec<(LogIndex, Configuration)>,
) -> Option<Input> {
    if entry.kind == EntryKind::Normal {
        return None;
    }
    let before = memberships.last().map_or(initial, |(_, now)| now).clone();
    // A crafted entry may be undecodable. Unlike a real member, treat that as a rejected change.
    let change = match core::unwrap_change(&entry.data) {
        Ok(None) => Some(Change::Leave),
        Ok(Some(data)) => command(&data).and_then(|command| {
            let rejected = match &command {
                entry::command::Kind::MemberPromote(r) => r.not_ready,
                entry::command::Kind::MemberReplace(r) => r.not_ready,
                _ => false,
            };
            core::requested_change(&command).filter(|_| !rejected)
        }),
        Err(_) => None,
    };
    let after = change.and_then(|change| before.after(change));
    let effect = Reconfigured {
        change: change.filter(|_| after.is_some()),
        conf_state: after.as_ref().unwrap_or(&before).encode(),
    };
    memberships.push((entry.index, after.unwrap_or(before)));
    Some(Input::Reconfigured { index: entry.index, effect })
}

fn raft_status(effects: &Effects) -> String {
    let status = effects.raft_status;
    let role = if status.leading { "leads" } else { "follows" };
    let leader = status.leader.map_or_else(|| "nobody".to_owned(), |leader| format!("n{leader}"));
    let local = effects.local_reads_from.map(|index| format!(" local reads from {index}")).unwrap_or_default();
    format!("{role}: term={} leader={leader} commit={}{local}", status.term, status.commit)
}

/// A put of the key, as a member proposes it.
pub(crate) fn put(key: &str, request_id: entry::RequestId) -> Bytes {
    let header = entry::Header { required_level: 1, request_id: Some(request_id), ..entry::Header::default() };
    let put = PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..PutRequest::default() };
    let command = entry::Command { kind: Some(entry::command::Kind::Put(put)) };
    Bytes::from(entry::Entry { header: Some(header), command: Some(command) }.encode_to_vec())
}

/// Returns a put's key and request ID, or a text form of other data.
pub(crate) fn text(data: &Bytes) -> (String, Option<entry::RequestId>) {
    let inner = core::unwrap_change(data).ok().flatten();
    let change = inner.as_ref().or(Some(data)).and_then(command).as_ref().and_then(core::requested_change);
    if let Some(change) = change {
        return (format!("{change:?}"), None);
    }
    let decoded = entry::Entry::decode(data.clone()).unwrap_or_default();
    match decoded.command.and_then(|command| command.kind) {
        Some(entry::command::Kind::Put(put)) => {
            (String::from_utf8_lossy(&put.key).into_owned(), decoded.header.and_then(|header| header.request_id))
        }
        _ => (String::from_utf8_lossy(data).into_owned(), None),
    }
}

fn entries(entries: &[LogEntry]) -> String {
    let format_entry = |entry: &LogEntry| match entry.index.0 {
        0 => format!(" {:?}", text(&entry.data).0),
        index => format!(" {index}@{} {:?}", entry.term, text(&entry.data).0),
    };
    entries.iter().map(format_entry).collect()
}

fn show(message: &Message) -> String {
    let mut out = format!("n{} → n{} {:?} term={}", message.from, message.to, message.kind, message.term);
    let numbers = [("index", message.index.0), ("log_term", message.log_term.0), ("commit", message.commit.0)];
    for (name, number) in numbers.into_iter().filter(|(_, number)| *number != 0) {
        write!(out, " {name}={number}").unwrap();
    }
    if message.reject {
        write!(out, " reject={}", message.reject_hint).unwrap();
    }
    if let Some(forward) = message.forward() {
        write!(out, " number={}", forward.number).unwrap();
    }
    if !message.context.is_empty() {
        write!(out, " context={}", message.context.len()).unwrap();
    }
    out + &entries(&message.entries)
}
