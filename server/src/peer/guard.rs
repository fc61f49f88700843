//! Keeps outsiders off the peer port of a cluster that has authentication and no peer certificates.
//!
//! The guard is *on* while the cluster has authentication and feature level 6. It then admits only callers whose pass
//! (`pass`) is confirmed at a *trusted* address, and this member dials no other address. [`Trust`] decides which
//! addresses those are. It learns new ones from *rosters*, the member lists that its peers send, and from `seeds`.
//!
//! # Invariants
//!
//! - A pass is sent only to a trusted address, even while the guard is off. An outsider therefore never holds one.
//! - A roster is accepted only on a connection that this member opened to a trusted address.
//! - A starting member admits no caller without proof until it has heard from another member, or for [`SETTLING_TIME`].

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use conclave_net::tls::Dialer;
use conclave_node::peers::{
    handshake::PeerIdentity,
    membership::{Addresses, MemberList, Roster},
    trust::Trust,
};
use conclave_state::members::BootstrapMember;
use conclave_storage::{
    sync::lock,
    types::{ClusterId, MemberId},
};
use ring::digest;
use tokio::sync::watch;

use super::pass::{self, PassKey, Route};

/// How long a starting member waits to hear whether the guard was turned on while it was down.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(1);

/// The guard's decision on a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The caller has a peer certificate or a confirmed pass.
    Proven,
    /// The caller needs no proof until the guard is turned on.
    Tolerated,
    Refused,
}

/// What a starting member knows about itself and its peers.
pub(super) struct GuardConfig {
    pub(super) cluster: ClusterId,
    pub(super) member: MemberId,
    /// Every peer listener requires a certificate, which is proof enough.
    pub(super) requires_certificates: bool,
    pub(super) tls: Arc<Dialer>,
    pub(super) table: watch::Receiver<MemberList>,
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
    pub(super) fn new(config: GuardConfig, trust: Trust) -> Self {
        let guard = Self {
            config,
            key: PassKey::random(),
            trust: watch::Sender::new(trust),
            is_settled: watch::Sender::new(false),
            confirmed: Mutex::default(),
        };
        if guard.trusted().keys().all(|member| *member == guard.config.member) {
            guard.settle();
        }
        guard
    }

    /// Returns a guard that refuses nobody.
    #[cfg(test)]
    pub(crate) fn in_test() -> Self {
        let config = GuardConfig {
            cluster: ClusterId(1),
            member: MemberId(1),
            requires_certificates: false,
            tls: Arc::default(),
            table: watch::channel(MemberList::default()).1,
        };
        Self::new(config, Trust::new(MemberId(1), Addresses::new(), None, Vec::new()))
    }

    pub(super) fn tls(&self) -> &Dialer {
        &self.config.tls
    }

    pub(super) fn key(&self) -> &PassKey {
        &self.key
    }

    pub(super) fn member(&self) -> MemberId {
        self.config.member
    }

    /// Returns the newest roster, or `None` if the newest known state of the cluster is not guarded.
    pub(super) fn roster(&self) -> Option<Roster> {
        let table = self.config.table.borrow();
        self.trust.borrow().roster(&table)
    }

    pub(super) fn is_on(&self) -> bool {
        !self.config.requires_certificates && self.roster().is_some()
    }

    /// Takes in a roster from a trusted address.
    pub(super) fn learn(&self, roster: Roster) {
        self.trust.send_if_modified(|trust| trust.learn(roster));
    }

    /// Notes the addresses that members have left since the last call, and returns all that are known.
    pub(super) fn update_departed(&self) -> Vec<String> {
        let table = self.config.table.borrow();
        // Subscribers are not woken, because they also follow the changes that cause this.
        self.trust.send_if_modified(|trust| {
            trust.follow(&table);
            false
        });
        self.trust.borrow().departed().to_vec()
    }

    /// Subscribes to the changes that rosters and seeds make.
    pub(super) fn follow_trust(&self) -> watch::Receiver<Trust> {
        self.trust.subscribe()
    }

    /// A member that requires certificates takes no seeds, because it can trust the addresses in hellos.
    pub(super) fn set_seeds(&self, urls: &[String], initial_members: &[BootstrapMember]) {
        if !self.config.requires_certificates {
            let table = self.config.table.borrow();
            self.trust.send_modify(|trust| trust.set_seeds(urls, initial_members, &table));
        }
    }

    pub(super) fn has_seeds(&self) -> bool {
        self.trust.borrow().has_seeds()
    }

    pub(super) fn seeds_to_ask(&self, without_leader: Duration) -> Vec<String> {
        let table = self.config.table.borrow();
        self.trust.borrow().seeds_to_ask(&table, without_leader)
    }

    /// Records which member answered at a seed, unless it belongs to another cluster.
    pub(super) fn identify_seed(&self, url: &str, peer: &PeerIdentity) {
        if peer.cluster == self.config.cluster {
            self.trust.send_if_modified(|trust| trust.identify_seed(url, peer.member));
        }
    }

    pub(super) fn forget_seeds(&self) {
        self.trust.send_modify(Trust::forget_seeds);
    }

    /// Records that a member has had the chance to send its roster.
    pub(super) fn settle(&self) {
        self.is_settled.send_if_modified(|is_settled| !std::mem::replace(is_settled, true));
    }

    /// Returns the trusted addresses of each member.
    pub(super) fn trusted(&self) -> Addresses {
        let table = self.config.table.borrow();
        self.trust.borrow().addresses(&table)
    }

    /// With peer certificates, even an address from a hello was named by a member.
    pub(super) fn trusts(&self, member: MemberId, url: &str) -> bool {
        let is_listed = |urls: &Vec<String>| urls.iter().any(|listed| listed == url);
        self.config.requires_certificates || self.trusted().get(&member).is_some_and(is_listed)
    }

    /// Returns the pass to send to a member at `url`. It is empty if that address is not trusted.
    pub(super) fn pass_for(&self, member: MemberId, url: &str) -> Bytes {
        let route = Route { cluster: self.config.cluster, from: self.config.member, to: member };
        if self.trusts(member, url) { self.key.issue(route) } else { Bytes::new() }
    }

    /// Decides on a caller that claims to be `member`.
    pub(super) async fn check(&self, member: MemberId, pass: &Bytes) -> Verdict {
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
            is_confirmed = self.confirm(member, pass) => if is_confirmed {
                return Verdict::Proven;
            }
        }

        if self.demands_proof().await { Verdict::Refused } else { Verdict::Tolerated }
    }

    /// Returns whether the guard is on, once a starting member can know.
    pub(super) async fn demands_proof(&self) -> bool {
        if !self.config.requires_certificates && !self.is_on() {
            self.until_settled().await;
        }
        self.is_on()
    }

    /// Returns whether `member` confirms at a trusted address that it issued `pass` for this member.
    pub(super) async fn confirm(&self, member: MemberId, pass: &Bytes) -> bool {
        let trusted = self.trusted();
        let Some(urls) = trusted.get(&member) else { return false };
        let hash = digest::digest(&digest::SHA256, pass).as_ref().to_vec();
        if lock(&self.confirmed).get(&member) == Some(&hash) {
            return true;
        }

        let route = Route { cluster: self.config.cluster, from: member, to: self.config.member };
        if !pass::challenge(self.tls(), urls, route, pass).await {
            return false;
        }
        let mut confirmed = lock(&self.confirmed);
        confirmed.retain(|member, _| trusted.contains_key(member));
        confirmed.insert(member, hash);
        true
    }

    /// Returns whether the pass of a join request is confirmed at one of the trusted addresses that `is_candidate`
    /// selects.
    pub(super) async fn confirm_join(&self, pass: &Bytes, is_candidate: impl Fn(&String) -> bool) -> bool {
        let urls: Vec<_> = self.trusted().into_values().flatten().filter(is_candidate).collect();
        pass::challenge(self.tls(), &urls, Route::JOIN, pass).await
    }

    pub(super) async fn until_on(&self) {
        self.until(|| self.is_on()).await;
    }

    /// Completes when a connection that this member is about to open to `url` must end.
    ///
    /// If the address is trusted now, that never happens: the connection still leads to the member after it has been
    /// given another address.
    pub(super) async fn until_forbidden(&self, member: MemberId, url: &str) {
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
