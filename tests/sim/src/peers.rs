//! Simulates peer connections with the `peer` module's handshake at both ends. Messages flow only between members that
//! admitted each other.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_node::{
    datadir::{KnownPeers, save_members},
    peers::{
        admission::{Admitted, Gate, HandshakeFailure, HelloDecision},
        handshake::{LocalIdentity, Purpose},
        membership::MemberList,
        transport::{Lane, Outbox, Transport},
    },
    startup::{Prepared, error::StartError},
};
use conclave_replica::raft::message::{Message, MessageKind};
use conclave_storage::types::{LogIndex, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use futures::FutureExt;
use rand::RngExt;
use tokio::sync::watch;

use super::{
    disk::SimDir,
    guard::Guarding,
    machine::Machine,
    network::Link,
    observation::Observation,
    outsider::OUTSIDER,
    schedule::Task,
    volume::{ROOT, SimVolume},
    world::World,
};

/// Bounds of the reconnection backoff, as in `server::peer`.
const MIN_PAUSE_US: u64 = 50_000;
pub(super) const MAX_PAUSE_US: u64 = 1_000_000;
/// Inverse probability that a handshake response is lost.
const RESPONSE_LOST_ONE_IN: u32 = 30;
/// Maximum delay before a supervisor restarts a member that exited because its disk was wiped.
const MAX_RESTART_DELAY_US: u64 = 10_000_000;

/// A process's peer connection state.
pub(super) struct PeerLinks {
    pub(super) gate: Gate<SimDir>,
    pub(super) guarding: Guarding,
    pub(super) transport: Transport,
    /// Another member has sent a hello to this process.
    pub(super) was_called: bool,
    member_list: watch::Receiver<MemberList>,
    /// The connections that this process opened, each with the boot number of the process at the other end.
    connections: BTreeMap<MemberId, (Arc<Outbox>, u64)>,
    /// The results of each connection's handshake, at this end and at the other.
    admissions: BTreeMap<MemberId, [Admitted; 2]>,
}

impl PeerLinks {
    pub(super) fn new(prepared: &Prepared<SimVolume>, machine: &Machine) -> Result<Self, StartError> {
        let (identity, transport) = (prepared.identity(), prepared.transport());
        let local = LocalIdentity {
            cluster: identity.cluster,
            member: identity.member,
            incarnation: identity.incarnation,
            // The simulator runs one program at every level, so no peer is too old.
            level: machine.level.max(conclave_node::peers::handshake::OLDEST_PEER_LEVEL),
        };
        let mut member_list = transport.member_list();
        member_list.mark_changed();
        let table = member_list.borrow().clone();
        let known = prepared.known_peers()?;
        Ok(Self {
            guarding: Guarding::new(prepared, &local, &known, machine.boot),
            gate: Gate::new(local, prepared.role(), table, prepared.members_at_join(), known),
            transport,
            was_called: false,
            member_list,
            connections: BTreeMap::new(),
            admissions: BTreeMap::new(),
        })
    }
}

impl World {
    pub(super) fn is_connected(&self, (from, to): Link) -> bool {
        let (Some(own), peer) = (&self.machines[Self::index_of(from)].peer_links, &self.machines[Self::index_of(to)])
        else {
            return false;
        };
        let is_current = |[here, existing]: &[Admitted; 2]| {
            own.gate.is_current(*here)
                && peer.peer_links.as_ref().is_none_or(|theirs| theirs.gate.is_current(*existing))
        };
        own.connections.get(&to).is_some_and(|(_, boot)| *boot == peer.boot)
            && own.admissions.get(&to).is_some_and(is_current)
    }

    /// Connects one member to another unless it is connected already. Returns whether there is a connection.
    pub(super) fn reaches(&mut self, from: MemberId, to: MemberId) -> bool {
        if self.is_connected((from, to)) {
            return true;
        }
        self.disconnect((from, to));
        self.connect(from, to)
    }

    pub(super) fn disconnect(&mut self, (from, to): Link) {
        let Some(links) = &mut self.machines[Self::index_of(from)].peer_links else { return };
        let Some((outbox, _)) = links.connections.remove(&to) else { return };
        links.guarding.disconnected(to);
        Lane::ALL.into_iter().for_each(|lane| links.transport.close(&outbox, lane));
        self.schedule.after(self.rng.random_range(MIN_PAUSE_US / 2..MIN_PAUSE_US), Task::Redial(from, to));
        self.wake(Self::index_of(from));
    }

    /// Dials all members that a process knows.
    pub(super) fn dial(&mut self, index: usize) {
        let (id, boot) = (self.machines[index].id, self.machines[index].boot);
        let table = self.checker.committed().table();
        if self.healing
            && table.removed.contains(&id)
            && !self.can_learn(&self.machines[index], &self.available_voters())
        {
            // No member that it knows can report its removal, so the operator stops it.
            return self.leave(index);
        }
        self.follow_trust(index);
        let Some(links) = &self.machines[index].peer_links else { return };
        let others = links.gate.addresses().into_keys().filter(|other| ![id, OUTSIDER].contains(other));
        // An outbox returns proposals as unsent while it has no connection.
        let outboxes: Vec<_> = others.map(|other| links.transport.outbox(other)).collect();
        for outbox in outboxes {
            self.reaches(id, outbox.member());
        }
        self.poll_guard(index);
        self.schedule.after(self.rng.random_range(MIN_PAUSE_US..MAX_PAUSE_US), Task::Dial { member: index, boot });
    }

    /// Passes a changed member list on to the gate, to the guard and to the disk.
    pub(super) fn follow_member_list(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let changed = |links: &&mut PeerLinks| links.member_list.has_changed().unwrap_or_default();
        let Some(links) = machine.peer_links.as_mut().filter(changed) else { return };
        let (local, member_list) = (machine.id, links.member_list.borrow_and_update().clone());
        links.gate.follow(member_list.clone());
        if save_members(&machine.disk.dir(ROOT), self.cluster, &member_list).is_err() && machine.disk.is_off() {
            return self.died(index);
        }
        for other in member_list.removed {
            self.disconnect((local, other));
            self.disconnect((other, local));
        }
        self.follow_guard(index);
    }

    /// Moves the messages in a process's outboxes to the network.
    pub(super) fn transmit(&mut self, index: usize) {
        let mut messages = Vec::new();
        for (outbox, _) in self.machines[index].peer_links.iter().flat_map(|links| links.connections.values()) {
            outbox.take(Lane::Append, usize::MAX, &mut messages);
            outbox.take(Lane::Control, usize::MAX, &mut messages);
        }
        messages.into_iter().for_each(|message| self.send(&message));
    }

    fn send(&mut self, message: &Message) {
        let (now_us, link) = (self.schedule.now_us(), (message.from, message.to));
        self.observe(&Observation::Sent(message.clone()));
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
        let incarnation = self.machines[Self::index_of(message.to)].incarnation;
        for at in arrivals {
            self.schedule.at(at, Task::Deliver(Box::new(message.clone()), incarnation));
        }
    }

    pub(super) fn deliver(&mut self, message: Box<Message>, incarnation: u64) {
        let index = Self::index_of(message.to);
        if self.network.is_cut(&message) || self.machines[index].incarnation != incarnation {
            self.counts.messages_lost += 1;
        } else if self.is_paused(index) {
            self.postpone(index, Task::Deliver(message, incarnation));
        } else if let Some(links) = &self.machines[index].peer_links {
            self.counts.messages += 1;
            self.trace.message(self.schedule.now_us(), &message, "");
            links.transport.deliver(vec![*message]);
            self.wake(index);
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
        if let Some(links) = &self.machines[Self::index_of(from)].peer_links {
            links.transport.connection_refused(to);
            self.wake(Self::index_of(from));
        }
    }

    /// Returns an address at which one member would dial another now, and reach it.
    fn choose_address(&mut self, from: MemberId, to: MemberId) -> Option<String> {
        let own = self.machines[Self::index_of(from)].peer_links.as_ref()?;
        let called = &self.machines[Self::index_of(to)];
        if called.peer_links.is_none() || !self.can_talk((from, to)) {
            return None;
        }
        let mut urls = own.gate.addresses().remove(&to)?;
        urls.retain(|url| called.lifecycle.listens.contains(url) && own.guarding.may_dial(to, url));
        if urls.len() > 1 { Some(urls.swap_remove(self.rng.random_range(0..urls.len()))) } else { urls.pop() }
    }

    /// Passes a hello to a process's guard. Returns its decision, and the pass if that was not checked.
    ///
    /// There is no reply after a disk error, or while the guard is settling. The caller then tries again later.
    pub(super) fn receive_hello(&mut self, index: usize, hello: pb::Hello) -> Option<(HelloDecision, Option<Bytes>)> {
        self.settle_guard(index);
        let listeners = self.listeners(index);
        let PeerLinks { guarding, gate, transport, .. } = self.machines[index].peer_links.as_ref()?;
        let outcome = guarding.guard.admit(&listeners, gate, transport, hello).now_or_never()?;
        if self.machines[index].disk.is_off() {
            self.died(index);
            return None;
        }
        outcome.ok()
    }

    /// Performs the handshake and returns whether it succeeded. Either end may exit as a result.
    fn connect(&mut self, from: MemberId, to: MemberId) -> bool {
        let (here, remote) = (Self::index_of(from), Self::index_of(to));
        let Some(url) = self.choose_address(from, to) else { return false };
        let own = self.machines[here].peer_links.as_ref().expect("it dials");
        let last = own.transport.last();
        let pass = own.guarding.guard.pass_for(to, &url);
        let hello = pb::Hello { pass, ..own.gate.hello(to, Purpose::Control, last) };

        let Some((decision, unchecked_pass)) = self.receive_hello(remote, hello) else { return false };
        let theirs = self.machines[remote].peer_links.as_mut().expect("it replied");
        theirs.was_called = true;
        if let Err((member, reason)) = &decision.admitted {
            self.counts.rejected_peers += 1;
            self.trace(format_args!("m{to} refuses m{member}: {reason:?}"));
        } else {
            // The server starts to dial a member as soon as it learns its address.
            drop(theirs.transport.outbox(from));
            self.offers(remote, from, last);
            // An incoming connection makes a member dial back at once.
            self.schedule.after(self.options.network_us, Task::Redial(to, from));
        }
        if self.options.loss && self.rng.random_ratio(1, RESPONSE_LOST_ONE_IN) {
            return false;
        }
        let boot = self.machines[remote].boot;
        let caller = &mut self.machines[here];
        let received = caller.peer_links.as_ref().expect("it dials").gate.validate_reply(to, &decision.reply);
        if caller.disk.is_off() {
            self.died(here);
            return false;
        }
        match received {
            Ok((admitted, last)) => {
                let links = caller.peer_links.as_mut().expect("it dials");
                links.admissions.insert(to, [admitted, decision.admitted.expect("the peer accepted").0]);
                let outbox = links.transport.outbox(to);
                Lane::ALL.into_iter().for_each(|lane| outbox.open(lane));
                links.connections.insert(to, (outbox, boot));
                links.guarding.connected(to, url, unchecked_pass);
                self.counts.connections += 1;
                self.offers(here, to, last);
                true
            }
            Err(HandshakeFailure::Emptied { .. }) => {
                self.ends_emptied(here, to);
                false
            }
            Err(HandshakeFailure::Removed) => {
                self.should_leave(here);
                false
            }
            Err(HandshakeFailure::Rejected(_) | HandshakeFailure::RejectedByPeer(_) | HandshakeFailure::Disk(_)) => {
                false
            }
        }
    }

    fn offers(&mut self, index: usize, member: MemberId, last: LogIndex) {
        if let Some(links) = &self.machines[index].peer_links {
            links.transport.peer_log_ends_at(member, last);
            self.wake(index);
        }
    }

    /// A documented limit: an emptied initial member can complete a majority with members that have never met it.
    pub(super) fn could_complete_a_majority_again(&self, index: usize) -> bool {
        let id = self.machines[index].id;
        let unaware = self.first.iter().filter(|other| other.id != id).filter(|other| {
            let disk = self.machines[Self::index_of(other.id)].disk.fork();
            disk.forget_plan();
            disk.power_off(&mut |_| 0);
            let known = KnownPeers::open(disk.dir(ROOT));
            !known.is_ok_and(|known| known.get(id).is_some() || known.cohort().contains_key(&id))
        });
        !self.machines[index].lifecycle.is_new_member && unaware.count() >= (self.first.len() / 2).max(1)
    }

    /// Exit code 78: a peer knows this member under another incarnation.
    pub(super) fn ends_emptied(&mut self, index: usize, by: MemberId) {
        self.counts.emptied_rejected += 1;
        self.counts.emptied_initial_members_rejected += u64::from(self.first.len() == 1);
        let id = self.machines[index].id;
        let prepared = self.machines[index].prepared.as_ref();
        self.counts.second_restores_rejected += u64::from(prepared.is_some_and(|one| one.identity().origin.is_some()));
        self.trace(format_args!("m{id} exits: m{by} knows it under another incarnation"));
        assert!(self.machines[index].wiped, "m{id} is refused with its own disk");
        let machine = &mut self.machines[index];
        machine.stop();
        machine.disk.kill();
        self.observe(&Observation::Died(id));
        self.disconnect_clients(index);
        if !self.healing {
            let down = self.rng.random_range(0..MAX_RESTART_DELAY_US);
            self.schedule.after(down, Task::Start(index));
        }
    }
}
