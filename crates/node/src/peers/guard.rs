//! Keeps outsiders off the peer port of a cluster that has authentication and no peer certificates.
//!
//! The guard is *on* while the cluster has authentication and feature level 6. It then admits only callers whose pass
//! (`pass`) is confirmed at a *trusted* address, and this member dials no other address. [`Trust`] decides which
//! addresses those are. It learns new ones from *rosters*, the member lists that its peers send, and from `seeds`.
//!
//! The guard opens no socket and reads no clock. Its caller carries the challenges, and ends the settling time.
//!
//! # Invariants
//!
//! - A pass is sent only to a trusted address, even while the guard is off. An outsider therefore never holds one.
//! - A roster is accepted only on a connection that this member opened to a trusted address.
//! - A starting member admits no caller without proof until it has heard from another member, or for [`SETTLING_TIME`].

use std::{collections::BTreeMap, io, sync::Mutex, time::Duration};

use bytes::Bytes;
use conclave_state::members::BootstrapMember;
use conclave_storage::{
    fs::LogIo,
    sync::lock,
    types::{ClusterId, MemberId},
};
use conclave_wire::conclave::peer::v1 as pb;
use ring::digest;
use tokio::sync::watch;

use super::{
    admission::{Gate, HelloDecision},
    handshake::{PeerIdentity, Rejection},
    membership::{Addresses, MemberList, Roster},
    pass::{self, Challenger, PassKey, Route},
    transport::Transport,
    trust::Trust,
};
use crate::startup::join::{JoinGrant, JoinRequest, JoinResponse};

/// How long a starting member waits to hear whether the guard was turned on while it was down.
pub const SETTLING_TIME: Duration = Duration::from_secs(1);

/// The guard's decision on a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The caller has a peer certificate or a confirmed pass.
    Proven,
    /// The caller needs no proof until the guard is turned on.
    Tolerated,
    Refused,
}

/// What a starting member knows about itself and its peers.
pub struct GuardConfig {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Every peer listener requires a certificate, which is proof enough.
    pub requires_certificates: bool,
    pub table: watch::Receiver<MemberList>,
}

/// Decides who may use the peer port, and which addresses belong to members.
pub struct Guard {
    config: GuardConfig,
    key: PassKey,
    /// Code that borrows both this and the table borrows the table first.
    trust: watch::Sender<Trust>,
    /// Whether this member has had the chance to learn a roster since it started.
    is_settled: watch::Sender<bool>,
    /// The hash of each member's last confirmed pass. Comparing hashes takes no time that depends on the pass.
    confirmed: Mutex<BTreeMap<MemberId, Vec<u8>>>,
}

impl Guard {
    pub fn new(config: GuardConfig, key: PassKey, trust: Trust) -> Self {
        let guard = Self {
            config,
            key,
            trust: watch::Sender::new(trust),
            is_settled: watch::Sender::new(false),
            confirmed: Mutex::default(),
        };
        if guard.trusted().keys().all(|member| *member == guard.config.member) {
            guard.settle();
        }
        guard
    }

    pub fn key(&self) -> &PassKey {
        &self.key
    }

    pub fn member(&self) -> MemberId {
        self.config.member
    }

    /// Returns the newest roster, or `None` if the newest known state of the cluster is not guarded.
    pub fn roster(&self) -> Option<Roster> {
        let table = self.config.table.borrow();
        self.trust.borrow().roster(&table)
    }

    pub fn is_on(&self) -> bool {
        !self.config.requires_certificates && self.roster().is_some()
    }

    /// Takes in a roster from a trusted address.
    pub fn learn(&self, roster: Roster) {
        self.trust.send_if_modified(|trust| trust.learn(roster));
    }

    /// Passes a change of the table or the trust on to the gate, which stores the newest roster and the departures.
    /// While the guard is on, the gate also forgets the addresses from hellos.
    ///
    /// # Errors
    /// Fails if they cannot be stored.
    pub fn update_gate(&self, gate: &Gate<impl LogIo>) -> io::Result<()> {
        let roster = self.roster().filter(|_| self.is_on());
        if roster.is_some() {
            gate.confine_to(self.trusted());
        }
        gate.save_trust(roster, self.update_departed())
    }

    /// Notes the addresses that members have left since the last call, and returns all that are known.
    fn update_departed(&self) -> Vec<String> {
        let table = self.config.table.borrow();
        // Subscribers are not woken, because they also follow the changes that cause this.
        self.trust.send_if_modified(|trust| {
            trust.follow(&table);
            false
        });
        self.trust.borrow().departed().to_vec()
    }

    /// Subscribes to the changes that rosters and seeds make.
    pub fn follow_trust(&self) -> watch::Receiver<Trust> {
        self.trust.subscribe()
    }

    /// A member that requires certificates takes no seeds, because it can trust the addresses in hellos.
    pub(super) fn set_seeds(&self, urls: &[String], initial_members: &[BootstrapMember]) {
        if !self.config.requires_certificates {
            let table = self.config.table.borrow();
            self.trust.send_modify(|trust| trust.set_seeds(urls, initial_members, &table));
        }
    }

    pub fn has_seeds(&self) -> bool {
        self.trust.borrow().has_seeds()
    }

    pub(super) fn seeds_to_ask(&self, without_leader: Duration) -> Vec<String> {
        let table = self.config.table.borrow();
        self.trust.borrow().seeds_to_ask(&table, without_leader)
    }

    /// Records which member answered at a seed, unless it belongs to another cluster.
    pub fn identify_seed(&self, url: &str, peer: &PeerIdentity) {
        if peer.cluster == self.config.cluster {
            self.trust.send_if_modified(|trust| trust.identify_seed(url, peer.member));
        }
    }

    pub(super) fn forget_seeds(&self) {
        self.trust.send_modify(Trust::forget_seeds);
    }

    /// Records that a member has had the chance to send its roster.
    pub fn settle(&self) {
        self.is_settled.send_if_modified(|is_settled| !std::mem::replace(is_settled, true));
    }

    /// Returns the trusted addresses of each member.
    pub fn trusted(&self) -> Addresses {
        let table = self.config.table.borrow();
        self.trust.borrow().addresses(&table)
    }

    /// With peer certificates, even an address from a hello was named by a member.
    pub fn trusts(&self, member: MemberId, url: &str) -> bool {
        let is_listed = |urls: &Vec<String>| urls.iter().any(|listed| listed == url);
        self.config.requires_certificates || self.trusted().get(&member).is_some_and(is_listed)
    }

    /// Returns the pass to send to a member at `url`. It is empty if that address is not trusted.
    pub fn pass_for(&self, member: MemberId, url: &str) -> Bytes {
        let route = Route { cluster: self.config.cluster, from: self.config.member, to: member };
        if self.trusts(member, url) { self.key.issue(route) } else { Bytes::new() }
    }

    /// Checks a member's hello, and has the gate decide on it. Also returns the caller's pass if it needed no proof: once
    /// the guard is on, its connection may continue only if [`Self::confirm`] accepts that pass.
    ///
    /// # Errors
    /// Fails if the gate cannot record the caller. No reply is sent in that case.
    pub async fn admit(
        &self,
        challenger: &impl Challenger,
        gate: &Gate<impl LogIo>,
        transport: &Transport,
        mut hello: pb::Hello,
    ) -> io::Result<(HelloDecision, Option<Bytes>)> {
        let verdict = self.check(challenger, MemberId(hello.member), &hello.pass).await;
        if self.is_on() {
            // Even a real member may advertise an address that it has lost.
            hello.peer_urls.clear();
        }

        let decision = match verdict {
            Verdict::Refused => gate.refuse_unproven(&hello, transport.last())?,
            Verdict::Proven | Verdict::Tolerated => gate.validate_hello(&hello, transport.last())?,
        };
        Ok((decision, (verdict == Verdict::Tolerated).then_some(hello.pass)))
    }

    /// Decides on a caller that claims to be `member`.
    pub async fn check(&self, challenger: &impl Challenger, member: MemberId, pass: &Bytes) -> Verdict {
        if self.config.requires_certificates {
            return Verdict::Proven;
        }

        let until_known_to_be_off = async {
            self.until_settled().await;
            self.until(|| !self.is_on()).await;
        };
        tokio::select! {
            biased;
            () = until_known_to_be_off => {}
            is_confirmed = self.confirm(challenger, member, pass) => if is_confirmed {
                return Verdict::Proven;
            }
        }

        if self.demands_proof().await { Verdict::Refused } else { Verdict::Tolerated }
    }

    /// Returns whether the guard is on, once a starting member can know.
    pub async fn demands_proof(&self) -> bool {
        if !self.config.requires_certificates && !self.is_on() {
            self.until_settled().await;
        }
        self.is_on()
    }

    /// Returns whether `member` confirms at a trusted address that it issued `pass` for this member.
    pub async fn confirm(&self, challenger: &impl Challenger, member: MemberId, pass: &Bytes) -> bool {
        let trusted = self.trusted();
        let Some(urls) = trusted.get(&member) else { return false };
        let hash = digest::digest(&digest::SHA256, pass).as_ref().to_vec();
        if lock(&self.confirmed).get(&member) == Some(&hash) {
            return true;
        }

        let route = Route { cluster: self.config.cluster, from: member, to: self.config.member };
        if !pass::challenge(challenger, urls, route, pass).await {
            return false;
        }
        let mut confirmed = lock(&self.confirmed);
        confirmed.retain(|member, _| trusted.contains_key(member));
        confirmed.insert(member, hash);
        true
    }

    /// Passes a join request to `handler`, as far as the guard allows. Returns whether the caller counts as a member,
    /// and its response.
    pub async fn decide_join<Response: Future<Output = JoinResponse>>(
        &self,
        challenger: &impl Challenger,
        handler: impl Fn(JoinRequest) -> Response,
        request: JoinRequest,
        pass: &Bytes,
    ) -> (Result<(), Rejection>, JoinResponse) {
        let is_claim = request.claim.is_some();
        // The handler accepts a claim only for the member that has the request's URLs.
        if is_claim && self.allows_join(challenger, pass, |url| request.peer_urls.contains(url)).await {
            return (Ok(()), handler(request).await);
        }

        // The lookup comes first, because it brings the member list up to date. The caller may spell its URLs
        // differently from that list, so every address is challenged.
        let response = handler(JoinRequest { claim: None, ..request }).await;
        if !is_claim && self.allows_join(challenger, pass, |_| true).await {
            return (Ok(()), response);
        }

        let nobody = JoinGrant { initial_members: Vec::new(), members: Vec::new() };
        let without_members = match response {
            JoinResponse::Expected { member, .. } => JoinResponse::Expected { member, join_grant: nobody },
            JoinResponse::Unknown(_) => JoinResponse::Unknown(Vec::new()),
            // The caller itself may have claimed the ID, in a request whose response was lost.
            JoinResponse::AlreadyClaimed(_) if is_claim => JoinResponse::Unavailable,
            JoinResponse::AlreadyClaimed(_) | JoinResponse::Unavailable => response,
        };
        (Err(Rejection::Unproven), without_members)
    }

    /// Returns whether a join request needs no proof, or its pass is confirmed at one of the trusted addresses that
    /// `is_candidate` selects.
    async fn allows_join(
        &self,
        challenger: &impl Challenger,
        pass: &Bytes,
        is_candidate: impl Fn(&String) -> bool,
    ) -> bool {
        if !self.demands_proof().await {
            return true;
        }
        let urls: Vec<_> = self.trusted().into_values().flatten().filter(is_candidate).collect();
        pass::challenge(challenger, &urls, Route::JOIN, pass).await
    }

    pub async fn until_on(&self) {
        self.until(|| self.is_on()).await;
    }

    /// Completes when a connection that this member is about to open to `url` must end.
    ///
    /// If the address is trusted now, that never happens: the connection still leads to the member after it has been
    /// given another address.
    pub async fn until_forbidden(&self, member: MemberId, url: &str) {
        self.until(|| self.is_on() || self.trusts(member, url)).await;
        if self.trusts(member, url) {
            std::future::pending::<()>().await;
        }
    }

    async fn until_settled(&self) {
        // `self` holds the sender, so the wait cannot fail.
        let _ = self.is_settled.subscribe().wait_for(|is_settled| *is_settled).await;
    }

    /// Waits for a condition that depends only on the table and the trust.
    async fn until(&self, condition: impl Fn() -> bool) {
        let mut table = self.config.table.clone();
        let mut trust = self.follow_trust();
        while !condition() {
            tokio::select! {
                Ok(()) = table.changed() => {}
                _ = trust.changed() => {}
            }
        }
    }
}
