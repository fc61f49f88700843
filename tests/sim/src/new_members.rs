//! Simulates members that join and leave. A new member requests its ID from any member and claims it through the log,
//! using the server's `node::startup::join`. A member that learns of its removal exits shortly afterwards, and is rejected if
//! restarted.

use std::collections::BTreeSet;

use conclave_node::startup::join::{Claim, JoinAnswer, JoinAsk};
use conclave_storage::types::MemberId;
use rand::RngExt;

use super::{
    clients::{Asked, Asker, Pending},
    disk::SimDisk,
    machine::Machine,
    observation::Seen,
    schedule::Task,
    world::World,
};

/// `server::members::ASK_AGAIN`.
const ASK_AGAIN_US: u64 = 1_000_000;
/// `server::members::LAST_WORDS`.
const LAST_WORDS_US: u64 = 1_000_000;
/// Machines of removed members that are kept with their data, to be started by mistake.
const KEPT: usize = 4;

impl Machine {
    /// Returns whether this running member knows one of the live voters (`there`), and so can learn of its removal. A
    /// member removed before it applied anything knows only the initial members, which may all have left or lost their
    /// disks.
    pub(super) fn can_learn(&self, there: &BTreeSet<MemberId>) -> bool {
        let doors = self.doors.as_ref().filter(|_| self.is_up());
        doors.is_some_and(|doors| doors.gate().addresses().keys().any(|known| there.contains(known)))
    }
}

impl World {
    /// Sends a new member's join request to a random member.
    pub(super) fn join(&mut self, place: usize) {
        let machine = &self.machines[place];
        let claim = match machine.joining.as_ref().and_then(|opening| opening.claim()) {
            None => return,
            Some(Claim::Unknown) => None,
            Some(Claim::Known { member, incarnation, .. }) => Some((member, incarnation)),
        };
        let (id, life, peer_urls) = (machine.id, machine.life, machine.place.listens.clone());
        let reached = |other: &usize| {
            let link = (id, self.machines[*other].id);
            !self.network.cuts(link) && !self.network.cuts((link.1, link.0)) && !self.is_paused(*other)
        };
        // Join requests come to the peer port, which does not wait for the replay.
        let runs =
            |other: &usize| self.machines[*other].member.as_ref().is_some_and(|member| member.node.has_started());
        let asked: Vec<_> = (0..self.machines.len()).filter(runs).filter(reached).collect();
        if asked.is_empty() {
            return self.schedule.after(ASK_AGAIN_US, Task::Join { member: place, life });
        }
        let member = asked[self.rng.random_range(0..asked.len())];
        let ask = JoinAsk { peer_urls, claim };
        self.submit(Pending { by: Asker::Newcomer { place, life }, member, asked: Asked::Who(ask) });
    }

    /// Schedules another join attempt.
    pub(super) fn ask_again(&mut self, place: usize, life: u64) {
        self.schedule.after(ASK_AGAIN_US, Task::Join { member: place, life });
    }

    /// Handles a join response, like `server::members::join`.
    pub(super) fn newcomer_told(&mut self, place: usize, life: u64, claimed: bool, answer: JoinAnswer) {
        let machine = &mut self.machines[place];
        if machine.life != life {
            return;
        }
        match answer {
            JoinAnswer::Expected { let_in, .. } if claimed => {
                let opening = machine.joining.take().expect("it asked to join");
                self.counts.let_in += 1;
                self.note(format_args!("m{} is admitted", place + 1));
                self.prepare(place, opening.let_in(let_in));
            }
            JoinAnswer::Expected { member, .. } => {
                assert_eq!(member, machine.id, "each machine has addresses of its own");
                let opening = machine.joining.take().expect("it asked to join");
                self.opened(place, opening.found(self.cluster, member));
            }
            JoinAnswer::Taken(member) => self.is_turned_away(place, member),
            JoinAnswer::Unknown(_) => {
                // Exit and restart; the request may just have been too early.
                self.machines[place].stop();
                let removed = self.judge.truth().table().removed.contains(&MemberId(place as u64 + 1));
                if removed {
                    self.machines[place].place.left = true;
                } else {
                    let down = self.rng.random_range(0..ASK_AGAIN_US * 5);
                    self.schedule.after(down, Task::Start(place));
                }
            }
            JoinAnswer::Unavailable => self.ask_again(place, life),
        }
    }

    /// Exit code 78: the ID belongs to another data directory, or was removed.
    fn is_turned_away(&mut self, place: usize, member: MemberId) {
        let removed = self.judge.truth().table().removed.contains(&member);
        let machine = &mut self.machines[place];
        assert!(machine.wiped || removed, "m{member} was rejected with the data directory that owns its ID");
        machine.stop();
        if removed {
            machine.place.left = true;
        } else {
            machine.refuses = true;
            self.counts.newcomers_refused += 1;
        }
        self.note(format_args!("m{member} is rejected: another data directory claimed its ID, or it was removed"));
    }

    /// Handles a peer's notice that this member was removed.
    pub(super) fn is_to_leave(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        let life = machine.life;
        if machine.is_up() && !std::mem::replace(&mut machine.place.leaves, true) {
            self.note(format_args!("m{} learns that it was removed", place + 1));
            self.schedule.after(LAST_WORDS_US, Task::Leave { member: place, life });
        }
    }

    /// Exit code 79: shuts down cleanly and keeps the data.
    pub(super) fn leave(&mut self, place: usize) {
        let id = self.machines[place].id;
        assert!(self.judge.truth().table().removed.contains(&id), "m{id} exits as removed but was not removed");
        let machine = &mut self.machines[place];
        machine.flush();
        let ran = machine.stop();
        machine.disk.kill();
        machine.engine = machine.engine.crash(&mut self.rng);
        machine.place.left = true;
        self.counts.left += 1;
        self.note(format_args!("m{id} exits: it was removed"));
        if ran {
            self.see(&Seen::Died(id));
        }
        self.see(&Seen::Left(id));
        if self.leader == Some(id) {
            self.leader = None;
        }
        self.cut_off(place);
        self.retire();
    }

    /// Decommissions the oldest removed machines.
    fn retire(&mut self) {
        let left: Vec<_> = (0..self.machines.len())
            .filter(|place| self.machines[*place].place.left && !self.machines[*place].place.retired)
            .collect();
        for place in left.iter().take(left.len().saturating_sub(KEPT)) {
            let machine = &mut self.machines[*place];
            machine.place.retired = true;
            machine.disk = SimDisk::new();
            machine.before_loss = None;
        }
    }

    /// Restarts a removed member, as if by mistake.
    pub(super) fn start_a_removed_one(&mut self) {
        let comes_back = |machine: &Machine| machine.place.left && !machine.place.retired && machine.initialised;
        let left: Vec<_> = (0..self.machines.len()).filter(|place| comes_back(&self.machines[*place])).collect();
        if left.is_empty() {
            return;
        }
        let place = left[self.rng.random_range(0..left.len())];
        self.machines[place].place.left = false;
        self.counts.came_back += 1;
        self.note(format_args!("m{} is started again, though it was removed", place + 1));
        self.schedule.after(0, Task::Start(place));
    }

    /// Returns the machines that have not left or been decommissioned.
    pub(super) fn here(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|place| !self.machines[*place].is_gone()).collect()
    }
}
