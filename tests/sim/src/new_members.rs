//! Simulates members that join and leave. A new member requests its ID from any member and claims it through the log,
//! using the server's `node::startup::join`. A member that learns of its removal exits shortly afterwards, and is rejected if
//! restarted.

use std::collections::BTreeSet;

use conclave_node::startup::join::{Claim, JoinRequest, JoinResponse};
use conclave_storage::types::MemberId;
use rand::RngExt;

use super::{
    clients::{ClientRequest, Pending, Requester},
    disk::SimDisk,
    machine::Machine,
    observation::Observation,
    schedule::Task,
    world::World,
};

/// `server::members::JOIN_RETRY_DELAY`.
const JOIN_RETRY_DELAY_US: u64 = 1_000_000;
/// `server::members::REMOVAL_EXIT_DELAY`.
const REMOVAL_EXIT_DELAY_US: u64 = 1_000_000;
/// Machines of removed members that are kept with their data, to be started by mistake.
const RETAINED_MACHINES: usize = 4;

impl World {
    /// Returns whether a running member knows an address of one of the live voters (`existing`), and so can learn of its
    /// removal. A member removed before it applied anything knows only the initial members, which may all have left, moved
    /// or lost their disks.
    pub(super) fn can_learn(&self, machine: &Machine, existing: &BTreeSet<MemberId>) -> bool {
        let Some(links) = machine.peer_links.as_ref().filter(|_| machine.is_up()) else { return false };
        links.gate.addresses().iter().filter(|(known, _)| existing.contains(known)).any(|(known, urls)| {
            self.machines[Self::index_of(*known)].lifecycle.listens.iter().any(|url| urls.contains(url))
        })
    }

    /// Sends a new member's join request to a random member.
    pub(super) fn join(&mut self, index: usize) {
        let machine = &self.machines[index];
        let claim = match machine.joining.as_ref().and_then(|opening| opening.claim()) {
            None => return,
            Some(Claim::Unknown) => None,
            Some(Claim::Known { member, incarnation, .. }) => Some((member, incarnation)),
        };
        let (id, boot, peer_urls) = (machine.id, machine.boot, machine.lifecycle.listens.clone());
        let reached = |other: &usize| {
            let link = (id, self.machines[*other].id);
            !self.network.cuts(link) && !self.network.cuts((link.1, link.0)) && !self.is_paused(*other)
        };
        // Join requests come to the peer port, which does not wait for the replay.
        let runs =
            |other: &usize| self.machines[*other].member.as_ref().is_some_and(|member| member.node.has_started());
        let requested: Vec<_> = (0..self.machines.len()).filter(runs).filter(reached).collect();
        if requested.is_empty() {
            return self.schedule.after(JOIN_RETRY_DELAY_US, Task::Join { member: index, boot });
        }
        let member = requested[self.rng.random_range(0..requested.len())];
        let Some(call) = self.join_call(index, member, JoinRequest { peer_urls, claim }) else {
            return self.retry_join(index, boot);
        };
        self.submit(Pending { by: Requester::NewMember { index, boot }, member, query: ClientRequest::Join(call) });
    }

    /// Schedules another join attempt.
    pub(super) fn retry_join(&mut self, index: usize, boot: u64) {
        self.schedule.after(JOIN_RETRY_DELAY_US, Task::Join { member: index, boot });
    }

    /// Handles a join response, like `server::members::join`.
    pub(super) fn handle_join_response(&mut self, index: usize, boot: u64, claimed: bool, response: JoinResponse) {
        let machine = &mut self.machines[index];
        if machine.boot != boot {
            return;
        }
        match response {
            JoinResponse::Expected { join_grant, .. } if claimed => {
                let opening = machine.joining.take().expect("it sent a join request");
                self.counts.admitted += 1;
                self.trace(format_args!("m{} is admitted", index + 1));
                self.prepare(index, opening.record_admission(join_grant));
            }
            JoinResponse::Expected { member, .. } => {
                assert_eq!(member, machine.id, "each machine has addresses of its own");
                let opening = machine.joining.take().expect("it sent a join request");
                self.opened(index, opening.initialize(self.cluster, member));
            }
            JoinResponse::AlreadyClaimed(member) => self.is_rejected(index, member),
            JoinResponse::Unknown(_) => {
                // Exit and restart; the request may just have been too early.
                self.machines[index].stop();
                let removed = self.checker.committed().table().removed.contains(&MemberId(index as u64 + 1));
                if removed {
                    self.machines[index].lifecycle.exited = true;
                } else {
                    let down = self.rng.random_range(0..JOIN_RETRY_DELAY_US * 5);
                    self.schedule.after(down, Task::Start(index));
                }
            }
            JoinResponse::Unavailable => self.retry_join(index, boot),
        }
    }

    /// Exit code 78: the ID belongs to another data directory, or was removed.
    fn is_rejected(&mut self, index: usize, member: MemberId) {
        let removed = self.checker.committed().table().removed.contains(&member);
        let machine = &mut self.machines[index];
        assert!(machine.wiped || removed, "m{member} was rejected with the data directory that owns its ID");
        machine.stop();
        if removed {
            machine.lifecycle.exited = true;
        } else {
            machine.disk_failing = true;
            self.counts.new_members_rejected += 1;
        }
        self.trace(format_args!("m{member} is rejected: another data directory claimed its ID, or it was removed"));
    }

    /// Handles a peer's notice that this member was removed.
    pub(super) fn should_leave(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let boot = machine.boot;
        if machine.is_up() && !std::mem::replace(&mut machine.lifecycle.leaves, true) {
            self.trace(format_args!("m{} learns that it was removed", index + 1));
            self.schedule.after(REMOVAL_EXIT_DELAY_US, Task::Leave { member: index, boot });
        }
    }

    /// Exit code 79: shuts down cleanly and keeps the data.
    pub(super) fn leave(&mut self, index: usize) {
        let id = self.machines[index].id;
        assert!(self.checker.committed().table().removed.contains(&id), "m{id} exits as removed but was not removed");
        let machine = &mut self.machines[index];
        machine.flush();
        let ran = machine.stop();
        machine.disk.kill();
        machine.engine = machine.engine.crash(&mut self.rng);
        machine.lifecycle.exited = true;
        self.counts.left += 1;
        self.trace(format_args!("m{id} exits: it was removed"));
        if ran {
            self.observe(&Observation::Died(id));
        }
        self.observe(&Observation::Left(id));
        if self.leader == Some(id) {
            self.leader = None;
        }
        self.disconnect_clients(index);
        self.retire();
    }

    /// Decommissions the oldest removed machines.
    fn retire(&mut self) {
        let remaining: Vec<_> = (0..self.machines.len())
            .filter(|index| self.machines[*index].lifecycle.exited && !self.machines[*index].lifecycle.retired)
            .collect();
        for index in remaining.iter().take(remaining.len().saturating_sub(RETAINED_MACHINES)) {
            let machine = &mut self.machines[*index];
            machine.lifecycle.retired = true;
            machine.disk = SimDisk::new();
            machine.before_loss = None;
        }
    }

    /// Restarts a removed member, as if by mistake.
    pub(super) fn start_removed_member(&mut self) {
        let comes_back =
            |machine: &Machine| machine.lifecycle.exited && !machine.lifecycle.retired && machine.initialised;
        let remaining: Vec<_> = (0..self.machines.len()).filter(|index| comes_back(&self.machines[*index])).collect();
        if remaining.is_empty() {
            return;
        }
        let index = remaining[self.rng.random_range(0..remaining.len())];
        self.machines[index].lifecycle.exited = false;
        self.counts.removed_restarted += 1;
        self.trace(format_args!("m{} is started again, though it was removed", index + 1));
        self.schedule.after(0, Task::Start(index));
    }

    /// Returns the machines that have not left or been decommissioned.
    pub(super) fn active_machines(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|index| !self.machines[*index].has_left()).collect()
    }
}
