//! An outsider on the members' network. It calls their peer ports under its own ID or a member's, and asks to join.
//!
//! It knows every ID and incarnation, and confirms its own passes. It also takes over the addresses that initial members
//! have left, which outdated flags still name. Invariant A3 judges whether a member may admit it. It sends no Raft
//! messages, and leaves first starts alone, which any caller can delay.

use conclave_node::{
    peers::{
        handshake::{self, LocalIdentity, Purpose},
        pass::{PassKey, Route},
    },
    startup::join::{JoinRequest, JoinResponse},
};
use conclave_state::state::LEVEL;
use conclave_storage::types::{LogIndex, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use futures::FutureExt;
use rand::{RngExt, seq::IndexedRandom};

use super::{guard::secret_of, observation::Observation, schedule::Task, world::World};

/// No machine has this ID.
pub(super) const OUTSIDER: MemberId = MemberId(1_000_000);
const OWN_URL: &str = "http://outsider:2380";
const MAX_PAUSE_US: u64 = 2_000_000;

impl World {
    pub(super) fn outsider_identity(&self) -> LocalIdentity {
        LocalIdentity { cluster: self.cluster, member: OUTSIDER, incarnation: 1, level: LEVEL }
    }

    /// Returns the addresses at which this machine would reach the outsider.
    ///
    /// A member trusts an address until it knows better, as the threat model says. So the outsider answers at a former
    /// address only to a member that has applied the departure, and has no older join response.
    pub(super) fn outsider_addresses(&self, index: usize) -> Vec<String> {
        let mut urls = vec![OWN_URL.to_owned()];
        let committed = self.checker.committed();
        let has_joined = self.guarding(index).is_some_and(|guarding| guarding.has_joined);
        let Some(known) = committed.at(self.machines[index].applied()).filter(|_| !has_joined) else { return urls };

        for initial in &self.first {
            let (url, machine) = (&initial.peer_urls[0], &self.machines[Self::index_of(initial.id)]);
            let is_listed = known.table.members.values().any(|member| member.peer_urls.contains(url));
            if !is_listed && (machine.has_left() || !machine.lifecycle.listens.contains(url)) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// Calls each member that has completed its first start.
    pub(super) fn intrude(&mut self) {
        if self.healing {
            return;
        }
        self.schedule.after(self.rng.random_range(0..MAX_PAUSE_US), Task::Outsider);
        for index in self.active_machines() {
            let Some(guarding) = self.guarding(index) else { continue };
            if !self.machines[index].initialised || self.is_paused(index) {
                continue;
            }

            // An open port believes any caller. Under a member's ID, the outsider would then change the run.
            let is_guarded = self.checker.committed().is_guarded(self.informed(index));
            if guarding.outsider_pass.is_some() {
                self.admitted_outsider(index);
            } else if is_guarded && self.rng.random_ratio(1, 4) {
                self.join_as_outsider(index);
            } else {
                let poses_as_member = is_guarded && self.rng.random();
                self.greet_as_outsider(index, poses_as_member);
            }
        }
    }

    fn greet_as_outsider(&mut self, index: usize, poses_as_member: bool) {
        let mut identity = self.outsider_identity();
        if poses_as_member {
            let other = self.machines.choose(&mut self.rng).expect("there are machines");
            (identity.member, identity.incarnation) = (other.id, other.incarnation);
        }
        let to = self.machines[index].id;
        let route = Route { cluster: self.cluster, from: identity.member, to };
        let hello = pb::Hello {
            pass: PassKey::new(secret_of(OUTSIDER, 0)).issue(route),
            ..handshake::hello(&identity, to, Purpose::Control, LogIndex(0), vec![OWN_URL.to_owned()])
        };

        let Some((decision, unchecked_pass)) = self.receive_hello(index, hello) else { return };
        if decision.admitted.is_ok() {
            self.admitted_outsider(index);
            self.guarding_mut(index).expect("it replied").outsider_pass = unchecked_pass;
        } else {
            self.counts.outsiders_refused += 1;
        }
    }

    /// Asks for the member list, or claims a member's ID.
    fn join_as_outsider(&mut self, index: usize) {
        let members = self.checker.committed().table().list();
        let member = members.choose(&mut self.rng).expect("a cluster has members");
        let claim = self.rng.random::<bool>().then_some((member.id, 1));
        let request = JoinRequest { peer_urls: member.peer_urls.clone(), claim };
        let pass = PassKey::new(secret_of(OUTSIDER, 0)).issue(Route::JOIN);

        self.settle_guard(index);
        let (guard, listeners) = (&self.guarding(index).expect("it listens").guard, self.listeners(index));
        // Only the guard's decision matters, so the request goes no further.
        let handler = |_| std::future::ready(JoinResponse::Unavailable);
        let decided = guard.decide_join(&listeners, handler, request, &pass).now_or_never();
        match decided {
            Some((Ok(()), _)) => self.admitted_outsider(index),
            Some((Err(_), _)) => self.counts.outsiders_refused += 1,
            None => {}
        }
    }

    fn admitted_outsider(&mut self, index: usize) {
        let (member, informed) = (self.machines[index].id, self.informed(index));
        self.observe(&Observation::OutsiderAdmitted { member, informed });
    }
}
