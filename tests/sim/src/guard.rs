//! Connects each process's guard (`node::peers::guard`) to the simulated network.
//!
//! The guard makes every decision. This module does what `server::peer` does with sockets and timers: it carries
//! challenges, rosters and the answers of seeds, and closes the connections that the guard no longer allows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_node::{
    datadir::KnownPeers,
    handle::Handle,
    peers::{
        guard::{Guard, GuardConfig, SETTLING_TIME},
        handshake::{self, LocalIdentity},
        pass::{Challenger, PassKey, Route},
        seeds::SeedSearch,
        trust::Trust,
    },
    startup::{
        Prepared,
        join::{JoinRequest, JoinResponse},
    },
};
use conclave_storage::types::{LogIndex, MemberId};
use conclave_wire::conclave::peer::v1 as pb;
use futures::{FutureExt, future::LocalBoxFuture};
use tokio::sync::watch;

use super::{disk::SimDir, machine::Machine, network::Link, outsider::OUTSIDER, volume::SimVolume, world::World};

/// The secret from which a process derives its passes.
pub(super) type Secret = [u8; 32];

/// Returns a secret that no other process has.
pub(super) fn secret_of(member: MemberId, boot: u64) -> Secret {
    let mut secret = Secret::default();
    secret[..16].copy_from_slice(&[member.0.to_le_bytes(), boot.to_le_bytes()].concat());
    secret
}

/// The processes that a member can reach, by address.
#[derive(Clone)]
pub(super) struct Listeners(Vec<(String, Secret)>);

impl Challenger for Listeners {
    fn is_confirmed(&self, urls: &[String], challenge: &pb::Hello) -> impl Future<Output = bool> {
        let mut challenged = self.0.iter().filter(|(url, _)| urls.contains(url));
        std::future::ready(challenged.any(|(_, secret)| PassKey::new(*secret).answer(challenge).confirmed))
    }
}

/// A process's guard, and the state that the server keeps in its tasks.
pub(super) struct Guarding {
    pub(super) guard: Arc<Guard>,
    trust: watch::Receiver<Trust>,
    /// The connections that this process opened.
    connections: BTreeMap<MemberId, Connection>,
    /// The next step of the search. It returns the search, and the seeds to ask.
    search: Option<LocalBoxFuture<'static, (SeedSearch, Vec<String>)>>,
    /// The index of the newest roster that was sent to this process.
    roster_index: LogIndex,
    /// The pass of the outsider's connection, while that is open.
    pub(super) outsider_pass: Option<Bytes>,
    /// The process trusts the addresses in a join response.
    pub(super) has_joined: bool,
}

struct Connection {
    /// The dialer's pass, while the other end has not asked for proof.
    unchecked_pass: Option<Bytes>,
    carries_rosters: bool,
    /// Completes when the dialer must close the connection.
    forbidden: LocalBoxFuture<'static, ()>,
}

impl Guarding {
    pub(super) fn new(
        prepared: &Prepared<SimVolume>,
        local: &LocalIdentity,
        known: &KnownPeers<SimDir>,
        boot: u64,
    ) -> Self {
        let config = GuardConfig {
            cluster: local.cluster,
            member: local.member,
            requires_certificates: false,
            table: prepared.transport().member_list(),
        };
        let members_at_join = prepared.members_at_join();
        let has_joined = !members_at_join.is_empty();
        let trust = Trust::new(local.member, members_at_join, known.roster().cloned(), known.departed().to_vec());
        let guard = Arc::new(Guard::new(config, PassKey::new(secret_of(local.member, boot)), trust));

        let mut trust = guard.follow_trust();
        trust.mark_changed();
        Self {
            guard,
            trust,
            connections: BTreeMap::new(),
            search: None,
            roster_index: LogIndex(0),
            outsider_pass: None,
            has_joined,
        }
    }

    pub(super) fn may_dial(&self, to: MemberId, url: &str) -> bool {
        self.guard.until_forbidden(to, url).now_or_never().is_none()
    }

    pub(super) fn connected(&mut self, to: MemberId, url: String, unchecked_pass: Option<Bytes>) {
        let carries_rosters = self.guard.trusts(to, &url);
        let guard = Arc::clone(&self.guard);
        let mut forbidden = async move { guard.until_forbidden(to, &url).await }.boxed_local();
        assert!(forbidden.as_mut().now_or_never().is_none(), "the address was allowed before the handshake");
        self.connections.insert(to, Connection { unchecked_pass, carries_rosters, forbidden });
    }

    pub(super) fn disconnected(&mut self, to: MemberId) {
        self.connections.remove(&to);
    }
}

fn next_step(mut search: SeedSearch) -> LocalBoxFuture<'static, (SeedSearch, Vec<String>)> {
    Box::pin(async move {
        let seeds = search.step().await;
        (search, seeds)
    })
}

/// A join request, with what the receiver needs to challenge its sender.
#[derive(Clone)]
pub(super) struct JoinCall {
    pub(super) request: JoinRequest,
    pass: Bytes,
    guard: Arc<Guard>,
    listeners: Listeners,
}

impl JoinCall {
    pub(super) async fn answer(self, handle: &Handle) -> JoinResponse {
        let handler = |request| handle.handle_join(request);
        match self.guard.decide_join(&self.listeners, handler, self.request, &self.pass).await {
            // The new member asks again until it is confirmed.
            (Err(_), JoinResponse::Expected { .. }) => JoinResponse::Unavailable,
            (_, response) => response,
        }
    }
}

impl World {
    pub(super) fn guarding(&self, index: usize) -> Option<&Guarding> {
        self.machines[index].peer_links.as_ref().map(|links| &links.guarding)
    }

    pub(super) fn guarding_mut(&mut self, index: usize) -> Option<&mut Guarding> {
        self.machines[index].peer_links.as_mut().map(|links| &mut links.guarding)
    }

    /// Returns whether the two machines could exchange a request and its response now.
    pub(super) fn can_talk(&self, (one, other): Link) -> bool {
        let is_cut = self.network.cuts((one, other)) || self.network.cuts((other, one));
        !is_cut && !self.is_paused(Self::index_of(one)) && !self.is_paused(Self::index_of(other))
    }

    /// Returns the processes that would answer a challenge from this machine now.
    pub(super) fn listeners(&self, index: usize) -> Listeners {
        let id = self.machines[index].id;
        let reached = self.machines.iter().filter(|other| other.is_up() && self.can_talk((id, other.id)));
        let members = reached
            .flat_map(|other| other.lifecycle.listens.iter().map(|url| (url.clone(), secret_of(other.id, other.boot))));
        let outsider = self.outsider_addresses(index).into_iter().map(|url| (url, secret_of(OUTSIDER, 0)));
        Listeners(members.chain(outsider).collect())
    }

    /// Ends the guard's settling time if that is due. Call this before the guard decides on a caller.
    pub(super) fn settle_guard(&self, index: usize) {
        let machine = &self.machines[index];
        let listened = Duration::from_micros(machine.local_us(self.schedule.now_us()) - machine.listening_since_us.1);
        if let Some(guarding) = self.guarding(index).filter(|_| listened >= SETTLING_TIME) {
            guarding.guard.settle();
        }
    }

    /// Returns a join request from the machine `from`, or `None` if the receiver would let it wait for its settling
    /// time.
    pub(super) fn join_call(&self, from: usize, to: usize, request: JoinRequest) -> Option<JoinCall> {
        self.settle_guard(to);
        let guard = Arc::clone(&self.guarding(to)?.guard);
        guard.demands_proof().now_or_never()?;

        let Machine { id, boot, .. } = self.machines[from];
        let pass = PassKey::new(secret_of(id, boot)).issue(Route::JOIN);
        Some(JoinCall { request, pass, guard, listeners: self.listeners(to) })
    }

    /// Returns the newest entry whose effects this machine has been told of, and has had no reason to forget.
    pub(super) fn informed(&self, index: usize) -> LogIndex {
        let machine = &self.machines[index];
        let roster = self.guarding(index).map_or(LogIndex(0), |guarding| guarding.roster_index);
        machine.applied().max(roster).max(machine.lifecycle.informed)
    }

    /// Runs the guard's periodic work.
    pub(super) fn poll_guard(&mut self, index: usize) {
        self.receive_rosters(index);
        self.search_seeds(index);
        self.follow_trust(index);
    }

    pub(super) fn follow_trust(&mut self, index: usize) {
        if self.guarding(index).is_some_and(|guarding| guarding.trust.has_changed().unwrap_or_default()) {
            self.follow_guard(index);
        }
    }

    /// Handles a change of a process's table or trust.
    pub(super) fn follow_guard(&mut self, index: usize) {
        let informed = self.informed(index);
        let machine = &mut self.machines[index];
        let Some(links) = &mut machine.peer_links else { return };
        links.guarding.trust.mark_unchanged();
        match links.guarding.guard.update_gate(&links.gate) {
            Ok(()) => machine.lifecycle.informed = informed,
            Err(_) if machine.disk.is_off() => return self.died(index),
            Err(_) => {}
        }

        let id = machine.id;
        let is_forbidden =
            |_: &MemberId, connection: &mut Connection| connection.forbidden.as_mut().now_or_never().is_some();
        let forbidden: Vec<_> = links.guarding.connections.extract_if(.., is_forbidden).map(|(to, _)| to).collect();
        let is_on = links.guarding.guard.is_on();
        forbidden.into_iter().for_each(|to| self.disconnect((id, to)));
        if is_on {
            self.confirm_tolerated_callers(index);
        }
    }

    /// Challenges the callers that were admitted while the guard was off, and disconnects those that fail.
    fn confirm_tolerated_callers(&mut self, index: usize) {
        let (id, listeners) = (self.machines[index].id, self.listeners(index));
        let guard = Arc::clone(&self.guarding(index).expect("the process runs").guard);
        let confirms = |caller, pass: &Bytes| guard.confirm(&listeners, caller, pass).now_or_never() == Some(true);

        for other in 0..self.machines.len() {
            let caller = self.machines[other].id;
            let connection = self.guarding_mut(other).and_then(|guarding| guarding.connections.get_mut(&id));
            if let Some(pass) = connection.and_then(|connection| connection.unchecked_pass.take())
                && !confirms(caller, &pass)
            {
                self.disconnect((caller, id));
            }
        }
        let guarding = self.guarding_mut(index).expect("the process runs");
        guarding.outsider_pass.take_if(|pass| !confirms(OUTSIDER, pass));
    }

    /// Each member that has proof of this one sends it its roster.
    fn receive_rosters(&mut self, index: usize) {
        let Some(own) = self.guarding(index) else { return };
        let id = self.machines[index].id;
        let mut newest = own.roster_index;
        for (to, connection) in &own.connections {
            let is_sent = connection.unchecked_pass.is_none() && self.is_connected((id, *to));
            if !(is_sent && connection.carries_rosters && self.can_talk((id, *to))) {
                continue;
            }
            if let Some(roster) = self.guarding(Self::index_of(*to)).and_then(|theirs| theirs.guard.roster()) {
                newest = newest.max(roster.index);
                own.guard.learn(roster);
            }
            own.guard.settle();
        }
        self.guarding_mut(index).expect("found above").roster_index = newest;
    }

    /// Steps the search of a running member. Without users, the guard stays off and seeds have no effect.
    fn search_seeds(&mut self, index: usize) {
        self.sync_clock(index);
        let machine = &mut self.machines[index];
        let running = machine.member.as_ref().filter(|member| self.options.users && member.node.has_started());
        let (Some(member), Some(links)) = (running, &mut machine.peer_links) else { return };
        let Guarding { guard, search, .. } = &mut links.guarding;
        let step = search.get_or_insert_with(|| {
            let (guard, handle, transport) = (Arc::clone(guard), member.handle.clone(), links.transport.clone());
            next_step(SeedSearch::new(guard, handle, transport, &machine.lifecycle.seeds))
        });
        if !guard.has_seeds() {
            return;
        }

        match step.as_mut().now_or_never() {
            Some((search, seeds)) => {
                *step = next_step(search);
                seeds.iter().for_each(|url| self.ask_seed(index, url));
            }
            // The step has begun a linearizable read.
            None => self.wake(index),
        }
    }

    fn ask_seed(&mut self, index: usize, url: &String) {
        let id = self.machines[index].id;
        let listens = |other: &&Machine| other.lifecycle.listens.contains(url) && self.can_talk((id, other.id));
        let member = self.machines.iter().filter(listens).find_map(|other| other.peer_links.as_ref());
        let outsider = self.outsider_addresses(index).contains(url).then(|| self.outsider_identity());
        let Some(identity) = member.map(|links| *links.gate.identity()).or(outsider) else { return };

        let reply = handshake::reply(&identity, LogIndex(0), Ok(()), None);
        let guard = &self.guarding(index).expect("it asks").guard;
        let was_trusted = guard.trusts(identity.member, url);
        guard.identify_seed(url, &handshake::read_reply(&reply, MemberId(0)).0);
        if !was_trusted && guard.trusts(identity.member, url) {
            let member = self.machines[index].member.as_ref().expect("it asks");
            self.counts.seeds_trusted += 1;
            self.counts.seeds_trusted_beside_leader += u64::from(member.raft_status.leader.is_some());
            self.trace(format_args!("m{id} finds m{} at the seed {url}", identity.member));
        }
    }
}
