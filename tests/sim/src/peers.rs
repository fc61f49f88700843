//! Simulates peer connections with the `peer` module's handshake at both ends. Messages flow only between members that
//! admitted each other.

use std::{collections::BTreeMap, sync::Arc};

use conclave_node::{
    datadir::note_members,
    peers::{
        admission::{Admitted, Gate, Unmet},
        handshake::{Me, Purpose},
        membership::Roster,
        transport::{Lane, Outbox, Transport},
    },
    startup::{Prepared, error::StartError},
};
use conclave_replica::raft::message::{Message, MessageKind};
use conclave_storage::types::{LogIndex, MemberId};
use rand::RngExt;
use tokio::sync::watch;

use super::{
    disk::SimFolder,
    network::Link,
    observation::Seen,
    schedule::Task,
    volume::{ROOT, SimVolume},
    world::World,
};

/// `peer`'s pauses between attempts to connect.
const LEAST_PAUSE_US: u64 = 50_000;
pub(super) const LONGEST_PAUSE_US: u64 = 1_000_000;
/// Inverse probability that a handshake response is lost.
const ANSWER_LOST_ONE_IN: u32 = 30;
/// Maximum delay before a supervisor restarts a member that exited because its disk was wiped.
const AGAIN_US: u64 = 10_000_000;

/// A process's peer connection state.
pub(super) struct Doors {
    gate: Gate<SimFolder>,
    transport: Transport,
    roster: watch::Receiver<Roster>,
    /// The connections that this process opened, each with the `life` of the process at the other end.
    connections: BTreeMap<MemberId, (Arc<Outbox>, u64)>,
    /// The results of each connection's handshake, at this end and at the other.
    admissions: BTreeMap<MemberId, [Admitted; 2]>,
}

impl Doors {
    pub(super) fn new(prepared: &Prepared<SimVolume>, level: u32) -> Result<Self, StartError> {
        let (identity, transport) = (prepared.identity(), prepared.transport());
        let me = Me { cluster: identity.cluster, member: identity.member, incarnation: identity.incarnation, level };
        let mut roster = transport.roster();
        roster.mark_changed();
        let known = roster.borrow().clone();
        let gate = Gate::new(me, prepared.role(), known, prepared.named(), prepared.known_peers()?);
        Ok(Self { gate, transport, roster, connections: BTreeMap::new(), admissions: BTreeMap::new() })
    }

    pub(super) fn gate(&self) -> &Gate<SimFolder> {
        &self.gate
    }
}

impl World {
    fn is_connected(&self, (from, to): Link) -> bool {
        let (Some(mine), peer) = (&self.machines[Self::place(from)].doors, &self.machines[Self::place(to)]) else {
            return false;
        };
        let is_current = |[here, there]: &[Admitted; 2]| {
            mine.gate.is_current(*here) && peer.doors.as_ref().is_none_or(|theirs| theirs.gate.is_current(*there))
        };
        mine.connections.get(&to).is_some_and(|(_, life)| *life == peer.life)
            && mine.admissions.get(&to).is_some_and(is_current)
    }

    /// Connects one member to another unless it is connected already. Returns whether there is a connection.
    pub(super) fn reaches(&mut self, from: MemberId, to: MemberId) -> bool {
        if self.is_connected((from, to)) {
            return true;
        }
        self.disconnect((from, to));
        self.connect(from, to)
    }

    fn disconnect(&mut self, (from, to): Link) {
        let Some(doors) = &mut self.machines[Self::place(from)].doors else { return };
        let Some((outbox, _)) = doors.connections.remove(&to) else { return };
        Lane::ALL.into_iter().for_each(|lane| doors.transport.close(&outbox, lane));
        self.schedule.after(self.rng.random_range(LEAST_PAUSE_US / 2..LEAST_PAUSE_US), Task::Redial(from, to));
        self.wake(Self::place(from));
    }

    /// A process dials all members that it knows.
    pub(super) fn dial(&mut self, place: usize) {
        let (id, life) = (self.machines[place].id, self.machines[place].life);
        let table = self.judge.truth().table();
        if self.healing && table.removed.contains(&id) && !self.machines[place].can_learn(&self.voters_there()) {
            // No member that it knows can report its removal, so the operator stops it.
            return self.leave(place);
        }
        let Some(doors) = &self.machines[place].doors else { return };
        let others = doors.gate.addresses().into_keys().filter(|other| *other != id);
        // An outbox returns proposals as unsent while it has no connection.
        let outboxes: Vec<_> = others.map(|other| doors.transport.outbox(other)).collect();
        for outbox in outboxes {
            self.reaches(id, outbox.member());
        }
        self.schedule
            .after(self.rng.random_range(LEAST_PAUSE_US..LONGEST_PAUSE_US), Task::Dial { member: place, life });
    }

    /// Passes a changed member list on to the peer gate and to the disk.
    pub(super) fn follow_roster(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        let changed = |doors: &&mut Doors| doors.roster.has_changed().unwrap_or_default();
        let Some(doors) = machine.doors.as_mut().filter(changed) else { return };
        let (me, roster) = (machine.id, doors.roster.borrow_and_update().clone());
        doors.gate.follow(roster.clone());
        if note_members(&machine.disk.folder(ROOT), self.cluster, &roster).is_err() && machine.disk.is_off() {
            return self.died(place);
        }
        for other in roster.removed {
            self.disconnect((me, other));
            self.disconnect((other, me));
        }
    }

    /// Moves the messages in a process's outboxes to the network.
    pub(super) fn transmit(&mut self, place: usize) {
        let mut messages = Vec::new();
        for (outbox, _) in self.machines[place].doors.iter().flat_map(|doors| doors.connections.values()) {
            outbox.take(Lane::Append, usize::MAX, &mut messages);
            outbox.take(Lane::Control, usize::MAX, &mut messages);
        }
        messages.into_iter().for_each(|message| self.send(&message));
    }

    fn send(&mut self, message: &Message) {
        let (now_us, link) = (self.schedule.now_us(), (message.from, message.to));
        self.see(&Seen::Sent(message.clone()));
        self.counts.forwarded += if message.kind == MessageKind::Propose { message.entries.len() as u64 } else { 0 };
        let arrivals = if self.is_connected(link) {
            self.network.send(message, now_us, &self.options, &mut self.rng, &mut self.counts)
        } else {
            self.counts.messages_lost += 1;
            Vec::new()
        };
        if arrivals.is_empty() {
            self.trace.message(now_us, message, " is lost");
            match self.rng.random_range(0..16) {
                // An unreachable member can look as if its process had ended, although it still leads.
                0 => self.connection_refused(link),
                1..4 => self.disconnect(link),
                _ => {}
            }
        }
        let incarnation = self.machines[Self::place(message.to)].incarnation;
        for at in arrivals {
            self.schedule.at(at, Task::Deliver(Box::new(message.clone()), incarnation));
        }
    }

    pub(super) fn deliver(&mut self, message: Box<Message>, incarnation: u64) {
        let place = Self::place(message.to);
        if self.network.is_cut(&message) || self.machines[place].incarnation != incarnation {
            self.counts.messages_lost += 1;
        } else if self.is_paused(place) {
            self.put_off(place, Task::Deliver(message, incarnation));
        } else if let Some(doors) = &self.machines[place].doors {
            self.counts.messages += 1;
            self.trace.message(self.schedule.now_us(), &message, "");
            doors.transport.deliver(vec![*message]);
            self.wake(place);
        }
    }

    /// The other members notice that a process has ended.
    pub(super) fn missed(&mut self, gone: MemberId) {
        for other in self.ids().into_iter().filter(|other| *other != gone) {
            self.connection_refused((other, gone));
        }
    }

    fn connection_refused(&mut self, (from, to): Link) {
        self.disconnect((from, to));
        if let Some(doors) = &self.machines[Self::place(from)].doors {
            doors.transport.missed(to);
            self.wake(Self::place(from));
        }
    }

    /// Performs the handshake and returns whether it succeeded. Either end may exit as a result.
    fn connect(&mut self, from: MemberId, to: MemberId) -> bool {
        let (here, there) = (Self::place(from), Self::place(to));
        let cut = self.network.cuts((from, to)) || self.network.cuts((to, from));
        if cut || self.is_paused(here) || self.is_paused(there) {
            return false;
        }
        let (caller, called) = (&self.machines[here], &self.machines[there]);
        let (Some(mine), Some(theirs)) = (&caller.doors, &called.doors) else { return false };
        let addresses = mine.gate.addresses();
        let urls = addresses.get(&to).map(Vec::as_slice).unwrap_or_default();
        if !urls.iter().any(|url| called.place.listens.contains(url)) {
            return false;
        }
        let last = mine.transport.last();
        let hello = mine.gate.hello(to, Purpose::Control, last);
        let judged = theirs.gate.judge(&hello, theirs.transport.last());
        if called.disk.is_off() {
            self.died(there);
            return false;
        }
        // After a disk error or an outright rejection, the dialer retries later.
        let Ok(judged) = judged else { return false };
        if let Err((member, why)) = &judged.met {
            self.counts.refused_peers += 1;
            self.note(format_args!("m{to} refuses m{member}: {why:?}"));
        } else {
            // The server starts to dial a member as soon as it learns its address.
            drop(theirs.transport.outbox(from));
            self.offers(there, from, last);
            // An incoming connection makes a member dial back at once.
            self.schedule.after(self.options.network_us, Task::Redial(to, from));
        }
        if self.options.loss && self.rng.random_ratio(1, ANSWER_LOST_ONE_IN) {
            return false;
        }
        let life = self.machines[there].life;
        let caller = &mut self.machines[here];
        let heard = caller.doors.as_ref().expect("checked above").gate.hear(to, &judged.reply);
        if caller.disk.is_off() {
            self.died(here);
            return false;
        }
        match heard {
            Ok((admitted, last)) => {
                let doors = caller.doors.as_mut().expect("checked above");
                doors.admissions.insert(to, [admitted, judged.met.expect("the peer accepted").0]);
                let outbox = doors.transport.outbox(to);
                Lane::ALL.into_iter().for_each(|lane| outbox.open(lane));
                doors.connections.insert(to, (outbox, life));
                self.counts.connections += 1;
                self.offers(here, to, last);
                true
            }
            Err(Unmet::Emptied { .. }) => {
                self.ends_emptied(here, to);
                false
            }
            Err(Unmet::Removed) => {
                self.is_to_leave(here);
                false
            }
            Err(Unmet::Refused(_) | Unmet::RefusedUs(_) | Unmet::Disk(_)) => false,
        }
    }

    fn offers(&mut self, place: usize, member: MemberId, last: LogIndex) {
        if let Some(doors) = &self.machines[place].doors {
            doors.transport.offers(member, last);
            self.wake(place);
        }
    }

    /// Exit code 78: a peer knows this member under another incarnation.
    pub(super) fn ends_emptied(&mut self, place: usize, by: MemberId) {
        self.counts.emptied_refused += 1;
        self.counts.emptied_founders_rejected += u64::from(self.first.len() == 1);
        let id = self.machines[place].id;
        self.note(format_args!("m{id} exits: m{by} knows it under another incarnation"));
        assert!(self.machines[place].wiped, "m{id} is refused with its own disk");
        let machine = &mut self.machines[place];
        machine.stop();
        machine.disk.kill();
        self.see(&Seen::Died(id));
        self.cut_off(place);
        if !self.healing {
            let down = self.rng.random_range(0..AGAIN_US);
            self.schedule.after(down, Task::Start(place));
        }
    }
}
