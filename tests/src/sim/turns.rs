//! The threads' turns: what each of them does to its member, and what comes of it for the others.

use bytes::Bytes;
use conclave_proto::{
    conclave::raft::v1::{self as entry, Caller, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
};
use conclave_server::{
    error::Error,
    members::Member as MemberRecord,
    node::{self, Identity, Message, MessageKind, Ticket, log::LogEntry},
    state::{Applied, Reply},
    types::{LogIndex, MemberId, Term},
};
use prost::Message as _;
use rand::RngExt;

use super::{
    member::{ApplyTurn, Died, RaftTurn, slot},
    options::Options,
    oracle::{ORACLE, contents, hashed, outcome},
    peers::Doors,
    schedule::{Task, Thread},
    seen::{Answer, Seen, Started},
    start::{Prepared, StartLine},
    trace,
    world::World,
};

/// `heal::LOOK`.
const RECOVER_LOOK_US: u64 = 50_000;
/// One in how many decided entries is looked for on all disks: each look opens every log.
const LOOK_ONE_IN: u32 = 8;

impl World {
    /// A process begins.
    pub(super) fn start(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        if machine.is_up() || machine.refuses || machine.is_gone() {
            return;
        }
        machine.life += 1;
        machine.boots += 1;
        machine.scheduled = Default::default();
        if machine.place.newcomer {
            machine.place.asks = true;
            return self.join(place);
        }
        self.open_folder(place);
    }

    /// With whom the cluster began, as the machine's process knows it.
    fn founders(&self, place: usize) -> Vec<MemberRecord> {
        let place = &self.machines[place].place;
        match &place.let_in {
            Some(let_in) => let_in.founders.iter().map(|(id, urls)| MemberRecord::founder(*id, urls.clone())).collect(),
            None if place.newcomer => Vec::new(),
            None => self.first.clone(),
        }
    }

    /// A process opens its folder. A first start waits for the other members before raft runs.
    pub(super) fn open_folder(&mut self, place: usize) {
        let drawn = self.rng.random();
        let first = self.founders(place);
        let machine = &mut self.machines[place];
        machine.place.asks = false;
        let let_in = machine.place.let_in.clone();
        let chunk_bytes = self.options.chunk_bytes;
        let line = StartLine { cluster: self.cluster, first: &first, drawn, chunk_bytes, let_in: let_in.as_ref() };
        let opened = Prepared::open(machine, line).and_then(|prepared| {
            let (gate, greetings) = prepared.doors(machine)?;
            machine.doors = Some(Doors::new(gate, greetings));
            machine.prepared = Some(prepared);
            Ok(())
        });
        let ill = machine.prepared.as_ref().is_some_and(Prepared::is_ill);
        let life = machine.life;
        if opened.is_ok() {
            self.schedule.after(0, Task::Dial { member: place, life });
        }
        match opened {
            Err(Died) => self.died(place),
            Ok(()) if ill => {
                self.counts.recovering += 1;
                self.note(format_args!("m{} has lost what was synced, and asks who leads", place + 1));
                self.recover(place);
            }
            Ok(()) if machine.doors.as_ref().is_some_and(Doors::let_in_by_all) => self.run_raft(place),
            Ok(()) => {
                self.note(format_args!("m{} starts on an empty disk, and asks the others", place + 1));
                self.greet(place);
            }
        }
    }

    /// `heal::Waiting::wait`, once around: whoever lost what was synced asks the others, and goes on when it has it again.
    pub(super) fn recover(&mut self, place: usize) {
        let (now_ms, life) = (self.local_ms(place), self.machines[place].life);
        let Some(prepared) = &mut self.machines[place].prepared else { return };
        let questions = prepared.questions(now_ms);
        self.send(questions);
        let Some(mut prepared) = self.machines[place].prepared.take() else { return };
        let tried = prepared.try_to_heal(&self.machines[place], &self.founders(place));
        let ill = prepared.is_ill();
        self.machines[place].prepared = Some(prepared);
        match tried {
            Err(Died) => self.died(place),
            Ok(()) if ill => self.schedule.after(RECOVER_LOOK_US, Task::Recover { member: place, life }),
            Ok(()) => self.run_raft(place),
        }
    }

    /// Raft runs from now on.
    pub(super) fn run_raft(&mut self, place: usize) {
        let seed = self.rng.random();
        let machine = &mut self.machines[place];
        let Some(prepared) = machine.prepared.take() else { return };
        let started = match prepared.begin(machine, seed) {
            Ok(started) => started,
            Err(Died) => return self.died(place),
        };
        let machine = &mut self.machines[place];
        let (id, life, now_us) = (machine.id, machine.life, self.schedule.now_us());
        machine.begin_ticking(now_us);
        let tick_at = machine.next_tick_at_us();
        self.counts.first_starts += u64::from(started.first);
        self.counts.torn_tails += u64::from(started.torn);
        self.counts.archives_redone += u64::from(started.reinstalled);
        let Started { term, base, applied, .. } = started.seen;
        let last = started.seen.log.last().map_or(base.0, |slot| slot.index);
        let torn = if started.torn { ", a torn tail cut" } else { "" };
        self.note(format_args!(
            "m{id} starts: term {term}, log behind {} up to {last}, applied {applied}{torn}",
            base.0
        ));
        self.see(&Seen::Started(started.seen));
        if !started.unfinished {
            let state = &started.member.state;
            let (restored, hashed) = (contents(id, state), hashed(id, state));
            self.see(&Seen::Restored(restored));
            // What is left of history is all that a crash left it to tell.
            self.see(&hashed);
        }
        self.machines[place].member = Some(started.member);
        let machine = &mut self.machines[place];
        // Also if the process died just behind the exchange of its log.
        if started.healed.is_some() || (machine.before_loss.is_some() && machine.has_begun_anew()) {
            self.counts.recovered += 1;
            machine.before_loss = None;
            self.see(&Seen::Recovered(id));
            self.send(started.healed.unwrap_or_default());
        }
        self.schedule.at(tick_at, Task::Tick { member: place, life });
        self.follow_roster(place);
        self.wake(place);
        self.wake_thread(place, Thread::Reclaim);
    }

    pub(super) fn tick(&mut self, place: usize) {
        let now_us = self.schedule.now_us();
        let machine = &mut self.machines[place];
        let ticks = machine.ticks(now_us);
        let (life, at) = (machine.life, machine.next_tick_at_us());
        let Some(member) = &mut machine.member else { return };
        // As the raft thread does not make up for all ticks of a pause.
        member.ticks = (member.ticks + ticks).min(5);
        self.schedule.at(at.max(now_us + 1), Task::Tick { member: place, life });
        self.wake(place);
    }

    pub(super) fn turn(&mut self, place: usize, thread: Thread) {
        self.machines[place].scheduled[thread as usize] = false;
        let now_ms = self.local_ms(place);
        let keep = self.held_by_all();
        let scarce = self.machines[place].place.scarce_until_us > self.schedule.now_us();
        let Some(member) = &mut self.machines[place].member else { return };
        let done = match thread {
            Thread::Raft => {
                member.scarce = scarce;
                let turn = member.raft_turn(now_ms);
                self.raft_turned(place, turn);
                Ok(())
            }
            Thread::Log => self.log_turn(place),
            Thread::Mark if member.log_waits() == 0 => member.mark_turn(),
            Thread::Mark => Ok(()),
            Thread::Apply => {
                let waits = member.items_wait();
                let count = if waits == 0 { 0 } else { self.rng.random_range(1..=waits) };
                let turn = member.apply_turn(count, now_ms);
                let installs = member.installs();
                turn.map(|turn| {
                    self.applied(place, turn);
                    if installs {
                        self.crash_in_installation(place);
                    }
                })
            }
            Thread::Watch => {
                if member.watch_turn(now_ms) {
                    self.wake_thread(place, Thread::Watch);
                }
                Ok(())
            }
            Thread::Reclaim => {
                let flush = self.rng.random_bool(0.3);
                let member = self.machines[place].member.as_mut().expect("it runs");
                let keep = match self.options {
                    Options { log_cuts: false, .. } => LogIndex(0),
                    Options { archives: false, .. } => keep,
                    _ => LogIndex(u64::MAX),
                };
                let cut = member.reclaim_turn(flush, keep);
                self.wake_thread(place, Thread::Reclaim);
                cut.map(|cut| self.counts.log_cuts += u64::from(cut))
            }
        };
        match done {
            Ok(()) => self.wake(place),
            Err(Died) => self.died(place),
        }
    }

    fn raft_turned(&mut self, place: usize, turn: RaftTurn) {
        let id = self.machines[place].id;
        if let Some(base) = turn.log_begins {
            self.see(&Seen::LogBegins(id, base));
        }
        if !turn.logged.is_empty() {
            self.see(&Seen::Logged(id, turn.logged));
        }
        if let Some(standing) = turn.standing {
            let led = self.leader == Some(id);
            if standing.leading && !led {
                let under_load = self.pending.values().any(|pending| pending.is_write());
                self.counts.elections += 1;
                let changed = self.last_leader.replace(id).is_some_and(|last| last != id);
                self.counts.leader_changes += u64::from(changed && under_load);
                self.leader = Some(id);
            } else if !standing.leading && led {
                self.leader = None;
            }
            self.note_standing(id, turn.stood, standing);
            self.see(&Seen::Standing(id, standing));
        }
        let life = self.machines[place].life;
        self.send(turn.sent);
        if self.machines[place].life != life {
            return;
        }
        for outgoing in turn.outgoing {
            self.archive_goes(place, outgoing);
        }
        self.counts.read_rounds += turn.confirmed;
        for ticket in turn.ready {
            self.ready(place, ticket);
        }
        for (ticket, error) in turn.rejected {
            self.rejected(ticket, error);
        }
        for (ticket, lease) in turn.told {
            self.told(ticket, lease);
        }
    }

    fn log_turn(&mut self, place: usize) -> Result<(), Died> {
        let Some(member) = &mut self.machines[place].member else { return Ok(()) };
        let waits = member.log_waits();
        if waits == 0 {
            return Ok(());
        }
        let count = self.rng.random_range(1..=waits);
        let sent = member.log_turn(count)?;
        self.send(sent);
        Ok(())
    }

    pub(super) fn send(&mut self, messages: Vec<Message>) {
        let now_us = self.schedule.now_us();
        for message in messages {
            self.see(&Seen::Sent(message.clone()));
            self.counts.forwarded +=
                if message.kind == MessageKind::Propose { message.entries.len() as u64 } else { 0 };
            let (from, to) = (Self::place(message.from), Self::place(message.to));
            let link = (message.from, message.to);
            let arrivals = if self.reaches(link.0, link.1) {
                self.network.send(&message, now_us, &self.options, &mut self.rng, &mut self.counts)
            } else {
                self.counts.messages_lost += 1;
                Vec::new()
            };
            if arrivals.is_empty() {
                self.trace.message(now_us, &message, " is lost");
            }
            if !self.machines[from].is_up() {
                // It died when it was to remember whom it met.
                return;
            }
            if arrivals.is_empty() && self.rng.random_ratio(1, 4) {
                // A connection that broke.
                self.disconnect(link);
                let missed = self.rng.random_ratio(1, 4);
                if let Some(member) = &mut self.machines[from].member {
                    member.input(node::Input::Unreachable(message.to));
                    // Who cannot be reached may look as if its process had ended, though it leads on.
                    if missed {
                        member.input(node::Input::Missed(message.to));
                    }
                }
            }
            let incarnation = self.machines[to].incarnation;
            for at in arrivals {
                self.schedule.at(at, Task::Deliver(Box::new(message.clone()), incarnation));
            }
        }
    }

    /// Those who dial a process that has ended find that nobody listens.
    pub(super) fn missed(&mut self, gone: MemberId) {
        for place in 0..self.machines.len() {
            if self.machines[place].id == gone {
                continue;
            }
            if let Some(member) = &mut self.machines[place].member {
                member.input(node::Input::Missed(gone));
                self.wake(place);
            }
        }
    }

    pub(super) fn deliver(&mut self, message: Box<Message>, incarnation: u64) {
        let place = Self::place(message.to);
        if self.network.is_cut(&message) || self.machines[place].incarnation != incarnation {
            self.counts.messages_lost += 1;
        } else if self.is_paused(place) {
            self.put_off(place, Task::Deliver(message, incarnation));
        } else if self.machines[place].member.is_some() {
            self.counts.messages += 1;
            self.trace.message(self.schedule.now_us(), &message, "");
            let member = self.machines[place].member.as_mut().expect("found above");
            member.input(node::Input::Message(*message));
            self.wake(place);
        } else if self.machines[place].prepared.is_some() {
            let now_ms = self.local_ms(place);
            let prepared = self.machines[place].prepared.as_mut().expect("just seen");
            let answer = prepared.hear(now_ms, &message);
            self.trace.message(self.schedule.now_us(), &message, "");
            self.send(answer.into_iter().collect());
        }
    }

    fn applied(&mut self, place: usize, turn: ApplyTurn) {
        let machine = &self.machines[place];
        let (id, boot) = (machine.id, machine.boots);
        for (entry, applied) in turn.applied {
            let highest = &mut self.machines[place].applied_to;
            *highest = entry.index.max(*highest);
            self.decide(&entry, &applied);
            let outcome = outcome(&applied);
            self.counts.unwatched += u64::from(outcome.changes.is_none());
            self.see(&Seen::Applied(id, slot(&entry), outcome));
            self.note(format_args!("m{id} applies {}", entry.index));
            let Some(request) = applied
                .request
                .filter(|request| MemberId(request.member) == id && request.boot == boot && request.sequence != 0)
            else {
                continue;
            };
            let answer = Answer::Write { index: entry.index, reply: applied.reply.clone(), revision: applied.revision };
            self.answer(request.sequence, answer);
        }
        for ticket in turn.ready {
            self.ready(place, ticket);
        }
        if turn.installed {
            self.installed(place);
        }
        if turn.members_changed {
            self.follow_roster(place);
        }
        self.wake_thread(place, Thread::Watch);
    }

    fn installed(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        let found = contents(machine.id, &machine.member.as_ref().expect("it installed").state);
        machine.applied_to = found.applied.max(machine.applied_to);
        self.counts.archives_installed += 1;
        let watched = self.watchers.iter().filter(|watcher| watcher.member == Some(place)).count();
        self.counts.watch_installed += watched as u64;
        self.counts.grown_up_by_archive += u64::from(machine.place.newcomer && machine.applied_to == found.applied);
        self.note(format_args!("m{} has the state at {}", found.member, found.applied));
        self.see(&Seen::Installed(found.member, found.applied));
        self.see(&Seen::Restored(found));
    }

    /// An entry that nobody applied before is the truth from now on.
    fn decide(&mut self, entry: &LogEntry, applied: &Applied) {
        if entry.index != self.judge.truth().applied().next() {
            return;
        }
        let twin = self.oracle.apply(entry);
        let decided = self.oracle.decided(entry, applied, &twin, self.clocks());
        let (slot, data) = (decided.slot, &decided.data);
        self.count_change(data, applied);
        let failed = applied.reply.as_ref().err().map(|error| format!(": {error}")).unwrap_or_default();
        self.note(format_args!(
            "entry {} of term {} is decided: {}, revision {}{failed}",
            entry.index,
            entry.term,
            if slot.change && data.is_empty() {
                "out of the joint configuration".to_owned()
            } else {
                trace::command(data)
            },
            applied.revision
        ));
        self.counts.compactions += u64::from(matches!(applied.reply, Ok(Reply::Compact(_))));
        if let Ok(Reply::Expired(ids)) = &applied.reply {
            self.counts.leases_expired += ids.len() as u64;
        }
        self.see(&Seen::Decided(Box::new(decided)));
        self.see(&Seen::Applied(ORACLE, slot, outcome(&twin)));
        if self.rng.random_ratio(1, LOOK_ONE_IN) {
            self.counts.on_disk_checks += 1;
            let kept = self.machines.iter().filter(|machine| !machine.place.retired);
            let holders = kept.filter(|machine| machine.holds(slot.index, slot.term)).map(|machine| machine.id);
            let holders = holders.collect();
            self.see(&Seen::Stored { slot, holders });
        }
    }
}

impl World {
    fn count_change(&mut self, data: &[u8], applied: &Applied) {
        let kind = entry::Entry::decode(data).ok().and_then(|entry| entry.command?.kind);
        let counts = &mut self.counts;
        let Some(kind) = kind else { return };
        if let Err(error) = &applied.reply {
            let refused = conclave_server::state::changes_membership(&kind);
            counts.changes_refused += u64::from(refused);
            counts.refused_by_alarms += u64::from(matches!(error, Error::NoSpace | Error::Corrupt));
            counts.past_txns_refused += u64::from(matches!((&kind, error), (Kind::Txn(_), Error::Compacted)));
            return;
        }
        match kind {
            Kind::MemberAdd(_) => counts.members_added += 1,
            Kind::MemberPromote(_) => counts.members_promoted += 1,
            Kind::MemberRemove(r) => {
                counts.members_removed += 1;
                counts.leaders_removed += u64::from(self.leader == Some(MemberId(r.id)));
            }
            Kind::MemberReplace(_) => counts.members_replaced += 1,
            Kind::MemberUpdate(_) => counts.members_moved += 1,
            Kind::Alarm(r) if r.raised => counts.alarms_raised += 1,
            Kind::Alarm(_) => counts.alarms_cleared += 1,
            Kind::UserGrantRole(_)
            | Kind::UserRevokeRole(_)
            | Kind::UserPassword(_)
            | Kind::RoleGrantPermission(_)
            | Kind::RoleRevokePermission(_) => counts.rights_changed += 1,
            Kind::ClusterVersion(_) => counts.versions_agreed += 1,
            Kind::Downgrade(r) => counts.downgrades += u64::from(r.enabled),
            Kind::Txn(r) => counts.past_txns += u64::from(reads_the_past(&r)),
            Kind::LeaseCheckpoint(_) if applied.effects.leases.is_empty() => counts.notes_late += 1,
            Kind::LeaseCheckpoint(_) => counts.leases_noted += 1,
            _ => {}
        }
    }
}

fn reads_the_past(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().any(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.revision > 0))
}

/// An entry as the server makes it, but for the wall clock, which no simulation may look at.
pub(super) fn encode(
    identity: Identity,
    ticket: Ticket,
    term: Term,
    idempotency: Bytes,
    caller: Option<Caller>,
    kind: Kind,
) -> Bytes {
    let mut entry = node::entry(identity, ticket, term, idempotency, kind);
    if let Some(header) = &mut entry.header {
        header.wall_clock_ms = 0;
        header.caller = caller;
    }
    Bytes::from(entry.encode_to_vec())
}
