//! Peer admission. A peer is validated and recorded on disk before its messages are accepted.
//!
//! The danger is a member whose disk was wiped. It has forgotten its votes and its log, so it could vote twice in one
//! term, or create the cluster a second time together with other empty members.
//!
//! The server's `peer` module uses one [`Gate`] for all its connections:
//!
//! 1. The dialing member sends [`Gate::hello`].
//! 2. Its peer checks the hello and builds a reply with [`Gate::validate_hello`].
//! 3. The dialer checks the reply with [`Gate::validate_reply`]. Both checks decide in [`Gate::admit`].
//! 4. At its first start, an initial member runs Raft only once [`Gate::try_start`] finds that enough peers accept it.
//!
//! # Terms
//!
//! - The *table* is the membership as this member knows it ([`MemberList`]). It may lag behind the cluster's.
//! - A *guest* is an admitted peer that the table does not list yet.
//! - The *role* is this member's part in creating the cluster. With [`StartRole::Initial`], it has never run, and may
//!   create the cluster with a majority of the initial members. [`StartRole::Restored`] is the same with restored data,
//!   except that members of the cluster that it replaces cannot stop it.
//! - An *incarnation* is the random ID of a data directory. A member that returns with a new incarnation has lost its
//!   data, and is *emptied*.
//! - A *cohort* lists the members that created the cluster, with their incarnations (`bootstrap`). Each member stores
//!   the cohort and sends it in every handshake.
//! - A member is *undecided* while it has no cohort and has seen no sign of a cluster, so that it may still create one.
//! - A member is *late* if its cohort does not list it: the cluster was created without it.
//! - Two cohorts *conflict* if they list different incarnations for one member. For example, A and B create a cluster
//!   while C is down. B is wiped, and creates the cluster again with C while A is down. When A and C meet, their
//!   cohorts disagree about B, and they reject each other with [`Rejection::History`].

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use conclave_net::url::Endpoint;
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};
use conclave_wire::conclave::peer::v1 as pb;

use super::{
    bootstrap::{self, Bootstrap, Objection},
    handshake::{self, LocalIdentity, Membership, PeerIdentity, Purpose, Rejection, validate},
};
use crate::{
    datadir::{CONVERSION_ATTEMPT, Cohort, KnownPeers},
    peers::membership::{Addresses, MemberList, Roster},
    startup::bootstrap::StartRole,
};

pub use super::handshake_status::{HandshakeStatus, Handshakes};

/// Maximum admitted members that are not in the local table. Exceeds the number ever added while one member lags.
const MAX_GUESTS: usize = 64;

/// Validates peers and records their incarnations.
#[derive(Debug)]
pub struct Gate<Io: LogIo> {
    identity: LocalIdentity,
    role: StartRole,
    /// The other members according to the join response. Empty if this process did not ask to join.
    joined_with: BTreeSet<MemberId>,
    state: Mutex<GateState<Io>>,
}

#[derive(Debug)]
struct GateState<Io: LogIo> {
    member_list: MemberList,
    /// Addresses that members advertised, or that the join response listed. Some members are not in the table yet: a
    /// lagging member must be able to respond to a leader that was added in the meantime. This map is therefore also
    /// the list of guests: `membership` counts its keys that the table lacks against `MAX_GUESTS`.
    advertised: BTreeMap<MemberId, Vec<String>>,
    /// The cohort and the peers' incarnations, as stored on disk.
    known: KnownPeers<Io>,
    /// The peers that accepted a hello of this process, with their incarnations.
    accepted: BTreeMap<MemberId, u64>,
    /// A refused handshake with a peer that has data: the first within this cluster, or else the latest. Unlike
    /// `unidentified`, no later handshake clears it.
    objection: Option<Objection>,
    /// How long the first start had waited when it noticed `objection`.
    objection_noticed: Option<Duration>,
    /// Members that answered the last attempt to connect, without showing whether they have data.
    unidentified: BTreeSet<MemberId>,
    /// The first caller that named this cluster's ID, whether or not it was admitted.
    first_caller: Option<MemberId>,
}

impl<Io: LogIo> GateState<Io> {
    /// Returns whether an objection still holds back a first start.
    ///
    /// One from another cluster lapses once that cluster has fallen silent and *all* initial members have accepted this
    /// directory. That is how a cluster is created again on the same machines, one at a time.
    fn objection_stands(&mut self, local: &LocalIdentity, waited: Duration) -> bool {
        let Some(objection) = &self.objection else { return false };
        let is_silent = waited.saturating_sub(*self.objection_noticed.get_or_insert(waited)) >= bootstrap::GRACE_PERIOD;
        let has_accepted = |member: &MemberId| *member == local.member || self.accepted.contains_key(member);
        objection.peer.cluster == local.cluster || !is_silent || !self.member_list.members.keys().all(has_accepted)
    }

    /// Classifies a peer as a current, removed or unknown member. With `may_be_guest`, an unlisted peer counts as
    /// current while there is room for guests. The reply tells the peer the result.
    ///
    /// A learner never tells a peer that it was removed. The peer would exit, but the remaining voters may not know of
    /// the removal yet, and may need the peer's vote to elect a leader. A learner cannot pass the removal on to them.
    fn membership(&self, local_id: MemberId, member: MemberId, may_be_guest: bool) -> Membership {
        let MemberList { members, learners, removed, .. } = &self.member_list;
        if removed.contains(&member) {
            return if learners.contains(&local_id) { Membership::Unknown } else { Membership::Removed };
        }
        let guests = || self.advertised.keys().filter(|member| !members.contains_key(member)).count();
        let is_listed_or_guest = members.contains_key(&member) || self.advertised.contains_key(&member);
        if is_listed_or_guest || (may_be_guest && guests() < MAX_GUESTS) {
            Membership::Current
        } else {
            Membership::Unknown
        }
    }
}

/// Proof that a member was validated and its incarnation is on disk. Required to read or write frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admitted {
    member: MemberId,
    incarnation: u64,
    /// The peer was undecided, and may not have received a cohort in this handshake. See [`Gate::is_current`].
    lacked_cohort: bool,
    /// At the handshake, this member had a cohort that did not list it.
    was_late: bool,
}

impl Admitted {
    #[must_use]
    pub fn member(self) -> MemberId {
        self.member
    }
}

/// Why a peer was not admitted.
#[derive(Debug)]
pub enum AdmissionError {
    Rejected {
        rejection: Rejection,
        /// The peer's recorded incarnation.
        known: Option<u64>,
    },
    /// The peer could not be recorded, so its messages must be ignored. No data is lost: each attempt writes its own
    /// file.
    Disk(io::Error),
}

/// The result of validating a hello.
#[derive(Debug)]
pub struct HelloDecision {
    pub reply: pb::HelloReply,
    /// The admitted member, the connection's purpose and the member's last log index.
    pub admitted: Result<(Admitted, Purpose, LogIndex), (MemberId, Rejection)>,
    /// The peer advertised new addresses.
    pub moved: bool,
}

/// Why the reply to this member's hello did not establish a connection.
#[derive(Debug)]
pub enum HandshakeFailure {
    /// This member rejected the peer.
    Rejected(Rejection),
    /// The peer rejected this member.
    RejectedByPeer(Rejection),
    /// The peer reports that this member was removed.
    Removed,
    /// The peer has recorded a different incarnation for this member.
    Emptied { known: u64 },
    /// The peer could not be recorded.
    Disk(io::Error),
}

impl<Io: LogIo> Gate<Io> {
    /// `member_list` holds the members, their addresses and the removed IDs, which must survive a restart. `members_at_join` holds
    /// members that are not in the local table yet.
    #[must_use]
    pub fn new(
        identity: LocalIdentity,
        role: StartRole,
        member_list: MemberList,
        members_at_join: BTreeMap<MemberId, Vec<String>>,
        known: KnownPeers<Io>,
    ) -> Self {
        let joined_with = members_at_join.keys().copied().filter(|member| *member != identity.member).collect();
        Self {
            identity,
            role,
            joined_with,
            state: Mutex::new(GateState {
                member_list,
                advertised: members_at_join,
                known,
                accepted: BTreeMap::new(),
                objection: None,
                objection_noticed: None,
                unidentified: BTreeSet::new(),
                first_caller: None,
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, GateState<Io>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the membership.
    pub fn follow(&self, member_list: MemberList) {
        let mut state = self.lock();
        state.advertised.retain(|member, _| !member_list.removed.contains(member));
        state.member_list = member_list;
    }

    /// Replaces the addresses from hellos with trusted ones. The guests that these do not list are forgotten.
    pub fn confine_to(&self, trusted: Addresses) {
        self.lock().advertised = trusted;
    }

    /// Stores the roster, and the addresses that members have left, for the next start.
    ///
    /// # Errors
    /// Fails if it cannot be written.
    pub fn save_trust(&self, roster: Option<Roster>, departed: Vec<String>) -> io::Result<()> {
        let mut state = self.lock();
        // The roster comes last, because until then its old version still has the departed addresses.
        state.known.set_departed(departed)?;
        state.known.set_roster(roster)
    }

    /// Returns the addresses of all members, including this one, from the table and from hellos.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<MemberId, Vec<String>> {
        let state = self.lock();
        let mut all = state.member_list.members.clone();
        for (member, urls) in &state.advertised {
            let listed = all.entry(*member).or_default();
            let more: Vec<_> = urls.iter().filter(|url| !listed.contains(url)).cloned().collect();
            listed.extend(more);
        }
        all
    }

    /// Returns this member's peer URLs.
    #[must_use]
    pub fn my_urls(&self) -> Vec<String> {
        let state = self.lock();
        state
            .member_list
            .members
            .get(&self.identity.member)
            .or(state.advertised.get(&self.identity.member))
            .cloned()
            .unwrap_or_default()
    }

    /// Records the addresses that an admitted member advertised. Returns true if they are new.
    pub fn record_advertised(&self, admitted: Admitted, urls: Vec<String>) -> bool {
        let mut state = self.lock();
        if urls.is_empty() || state.member_list.members.get(&admitted.member) == Some(&urls) {
            return false;
        }
        let previous = state.advertised.insert(admitted.member, urls.clone());
        previous != Some(urls)
    }

    #[must_use]
    pub fn identity(&self) -> &LocalIdentity {
        &self.identity
    }

    /// Validates the peer, and stores its incarnation and what it shows about the cohort. `theirs` is the peer's cohort
    /// and whether the peer is undecided. `may_be_guest` requires an advertised address at which to dial the peer.
    ///
    /// # Errors
    /// See [`AdmissionError`].
    pub fn admit(
        &self,
        other: &PeerIdentity,
        theirs: &Bootstrap,
        may_be_guest: bool,
    ) -> Result<Admitted, AdmissionError> {
        let mut state = self.lock();
        let PeerIdentity { member, incarnation, .. } = *other;
        let conflicts = theirs.conflicts(&self.identity, self.role, &state.known);
        // A cluster that was converted from etcd stores the ID of that attempt as its cohort. This peer belongs to
        // another attempt. Reject it before comparing incarnations: a member left over from an abandoned attempt would
        // otherwise tell a healthy peer that it was emptied, and the peer would exit.
        if conflicts && other.cluster == self.identity.cluster && theirs.cohort.contains_key(&CONVERSION_ATTEMPT) {
            return Err(AdmissionError::Rejected { rejection: Rejection::History, known: None });
        }

        // A member that has no cohort yet adopts the peer's, and validates the peer against that.
        let adopts_cohort = !conflicts && state.known.cohort().is_empty() && !theirs.cohort.is_empty();
        let cohort = if adopts_cohort { &theirs.cohort } else { state.known.cohort() };
        let was_late = !cohort.is_empty() && !cohort.contains_key(&self.identity.member);
        // A handshake without a cohort on either side may have to be repeated once one is chosen (`is_current`).
        let admitted = Admitted { member, incarnation, lacked_cohort: theirs.undecided && cohort.is_empty(), was_late };
        let recorded_incarnation = cohort.get(&member).copied().or(state.known.get(member));
        let membership = state.membership(self.identity.member, member, may_be_guest);
        validate(&self.identity, other, membership, recorded_incarnation)
            .map_err(|rejection| AdmissionError::Rejected { rejection, known: recorded_incarnation })?;

        // Record what the peer shows about the cluster. This precedes the rejection below, because even a peer with
        // another history shows that a cluster exists.
        if adopts_cohort {
            state.known.set_cohort(theirs.cohort.clone()).map_err(AdmissionError::Disk)?;
            // An acceptance no longer counts if the cohort lists another directory for that member.
            state.accepted.retain(|id, incarnation| theirs.cohort.get(id).is_none_or(|listed| listed == incarnation));
        } else if !theirs.undecided {
            self.record_cluster_seen(&mut state).map_err(AdmissionError::Disk)?;
        }
        if conflicts {
            return Err(AdmissionError::Rejected { rejection: Rejection::History, known: recorded_incarnation });
        }

        // A late peer may have added itself to its cohort to complete a majority. This member then adds the peer to its
        // own cohort too.
        if theirs.cohort.get(&member) == Some(&incarnation) && !state.known.cohort().contains_key(&member) {
            bootstrap::add_to_cohort(&mut state.known, member, incarnation).map_err(AdmissionError::Disk)?;
        }
        state.known.remember(member, incarnation).map_err(AdmissionError::Disk)?;
        Ok(admitted)
    }

    /// Durably records a sign that the cluster exists. From then on, this directory creates a cluster only if all
    /// initial members accept it, and not just a majority.
    fn record_cluster_seen(&self, state: &mut GateState<Io>) -> io::Result<()> {
        if bootstrap::is_undecided(self.role, &state.known) { state.known.set_seen_cluster() } else { Ok(()) }
    }

    /// Records a handshake that either end refused. If the peer has data, this directory must not create a cluster.
    /// Nothing is recorded if this member is restored or late.
    fn record_refusal(&self, peer: PeerIdentity, peer_urls: Vec<String>, rejection: Rejection) -> io::Result<()> {
        let mut state = self.lock();
        let heeds_objections = self.role != StartRole::Restored && !bootstrap::is_late(&self.identity, &state.known);
        let peer_has_data = peer.last > LogIndex(0);
        if heeds_objections && peer_has_data {
            if state.objection.as_ref().is_none_or(|earlier| earlier.peer.cluster != self.identity.cluster) {
                state.objection = Some(Objection { peer, peer_urls, rejection });
                state.objection_noticed = None;
            }
            self.record_cluster_seen(&mut state)?;
        }
        Ok(())
    }

    /// Returns a sign that the cluster which this member would create exists already.
    #[must_use]
    pub fn objection(&self) -> Option<Objection> {
        self.lock().objection.clone()
    }

    /// Returns a caller that named this cluster's ID. A new cluster of one has no other members, so before its first
    /// start, this shows that the cluster already exists.
    ///
    /// The caller needs no proof, because such a member knows no address at which to challenge it. It may also have
    /// dialed another member ID, which replaced this one at the same address.
    #[must_use]
    pub fn former_peer(&self) -> Option<MemberId> {
        self.lock().first_caller
    }

    fn record_caller(&self, peer: &PeerIdentity) {
        if peer.cluster == self.identity.cluster {
            self.lock().first_caller.get_or_insert(peer.member);
        }
    }

    /// Records whether a member's address answers without showing that the member has no data, as with a TLS error.
    /// That member may hold the cluster's data, so [`Self::try_start`] waits for it instead of treating it as down.
    pub fn set_unidentified(&self, member: MemberId, is_unidentified: bool) {
        let unidentified = &mut self.lock().unidentified;
        if is_unidentified && self.role == StartRole::Initial {
            unidentified.insert(member);
        } else {
            unidentified.remove(&member);
        }
    }

    /// Returns the members that keep a first start waiting. See [`Self::set_unidentified`].
    #[must_use]
    pub fn unidentified(&self) -> BTreeSet<MemberId> {
        self.lock().unidentified.clone()
    }

    fn bootstrap(&self) -> Bootstrap {
        Bootstrap::of(self.role, &self.lock().known)
    }

    /// Returns whether a connection's handshake is still valid. It must be repeated in two cases:
    ///
    /// - The peer was undecided at the handshake, and this member has since stored a cohort without the peer's
    ///   incarnation. The peer may have chosen a conflicting cohort meanwhile, which only a new handshake would show.
    /// - This member was late at the handshake, and has since added itself to its cohort. The peer must learn of that.
    #[must_use]
    pub fn is_current(&self, peer: Admitted) -> bool {
        let allows = |cohort: &Cohort| cohort.is_empty() || cohort.get(&peer.member) == Some(&peer.incarnation);
        if peer.lacked_cohort && !allows(self.lock().known.cohort()) {
            return false;
        }
        let has_added_itself = peer.was_late && !bootstrap::is_late(&self.identity, &self.lock().known);
        !has_added_itself
    }

    /// Returns whether an initial member's first start may run Raft, after it has dialed the others for `waited`.
    ///
    /// # Errors
    /// Fails if the decision cannot be stored.
    pub fn try_start(&self, waited: Duration) -> io::Result<bool> {
        let mut state = self.lock();
        let cluster_may_exist = state.objection_stands(&self.identity, waited) || !state.unidentified.is_empty();
        let GateState { member_list, known, accepted, .. } = &mut *state;
        if cluster_may_exist && self.role == StartRole::Initial && !bootstrap::is_late(&self.identity, known) {
            return Ok(false);
        }

        // A member that asked to join waits for the current members, because initial ones may have left. If all accept
        // it, none has heard from an earlier directory with its ID.
        if !self.joined_with.is_empty() && self.joined_with.iter().all(|member| accepted.contains_key(member)) {
            return Ok(true);
        }
        let accepted = accepted.keys().copied().filter(|member| member_list.members.contains_key(member)).collect();
        bootstrap::try_start(&self.identity, self.role, known, &accepted, member_list.members.len(), waited)
    }

    /// Builds a hello for a member. `last` is the local last log index.
    #[must_use]
    pub fn hello(&self, to: MemberId, purpose: Purpose, last: LogIndex) -> pb::Hello {
        let hello = handshake::hello(&self.identity, to, purpose, last, self.my_urls());
        pb::Hello { bootstrap: Some(self.bootstrap().encode()), ..hello }
    }

    /// Validates an incoming hello and builds the reply.
    ///
    /// # Errors
    /// Fails if the peer cannot be recorded. No reply is sent in that case.
    pub fn validate_hello(&self, hello: &pb::Hello, last: LogIndex) -> io::Result<HelloDecision> {
        let (peer, purpose) = handshake::read_hello(hello);
        self.record_caller(&peer);
        let urls = reachable(&hello.peer_urls);
        let theirs = Bootstrap::decode(hello.bootstrap.as_ref());
        let rejected = |rejection| Err((peer.member, rejection));
        let may_be_guest = !urls.is_empty();
        // The reply carries the recorded incarnation, so that a wiped peer learns that it has lost its data.
        let (admission, recorded_incarnation) = match purpose {
            Some(purpose) => match self.admit(&peer, &theirs, may_be_guest) {
                Ok(admitted) => (Ok((admitted, purpose, peer.last)), Some(peer.incarnation)),
                Err(AdmissionError::Rejected { rejection, known }) => (rejected(rejection), known),
                Err(AdmissionError::Disk(error)) => return Err(error),
            },
            None => (rejected(Rejection::Malformed), None),
        };

        // A conflict of histories is left out: `admit` has already handled it, and the reply to this member's own hello
        // will name its cause.
        if let Err((_, rejection)) = admission
            && rejection != Rejection::History
        {
            self.record_refusal(peer, urls.clone(), rejection)?;
        }

        let (decision, moved) = match admission {
            Ok((admitted, ..)) => (Ok(()), self.record_advertised(admitted, urls)),
            Err((_, rejection)) => (Err(rejection), false),
        };

        // An admitted peer receives this member's cohort. A refused peer receives a bootstrap state only if this member
        // has no data, so that the peer does not count this member as unidentified and wait for it.
        let ours = self.bootstrap();
        let has_no_data = ours.undecided && self.role == StartRole::Initial;
        let bootstrap = (admission.is_ok() || has_no_data).then(|| ours.encode());
        Ok(HelloDecision {
            reply: pb::HelloReply {
                bootstrap,
                ..handshake::reply(&self.identity, last, decision, recorded_incarnation)
            },
            admitted: admission,
            moved,
        })
    }

    /// Refuses a hello whose sender has not proved itself. That can hold back a first start, and has no other effect.
    ///
    /// The reply still names a wrong cluster, a wrong address or a removal, because such a caller cannot be proved and
    /// needs to know why.
    ///
    /// # Errors
    /// Fails if a sign of an existing cluster cannot be recorded. No reply is sent in that case.
    pub fn refuse_unproven(&self, hello: &pb::Hello, last: LogIndex) -> io::Result<HelloDecision> {
        let (peer, _) = handshake::read_hello(hello);
        self.record_caller(&peer);

        // A member that was restored again cannot challenge the members that its cluster has added or moved since. If
        // one of them knows an earlier directory of this member, a majority must not create the cluster again.
        let theirs = Bootstrap::decode(hello.bootstrap.as_ref());
        if peer.cluster == self.identity.cluster && theirs.conflicts(&self.identity, self.role, &self.lock().known) {
            self.record_cluster_seen(&mut self.lock())?;
        }

        let membership = self.lock().membership(self.identity.member, peer.member, true);
        let rejection = validate(&self.identity, &peer, membership, None).err().unwrap_or(Rejection::Unproven);
        // A member of another cluster asks only whether this one has data.
        let reply = handshake::reply(&self.identity, last.min(LogIndex(1)), Err(rejection), None);
        Ok(HelloDecision { reply, admitted: Err((peer.member, rejection)), moved: false })
    }

    /// Validates the reply to a hello sent to `target`. Returns the admitted member and its last log index.
    ///
    /// # Errors
    /// See [`HandshakeFailure`].
    pub fn validate_reply(
        &self,
        target: MemberId,
        reply: &pb::HelloReply,
    ) -> Result<(Admitted, LogIndex), HandshakeFailure> {
        let outcome = self.admit_reply(target, reply);
        // After a failed handshake, only a reply that says `undecided` shows that the peer has no data.
        let is_unidentified = outcome.is_err() && !Bootstrap::decode(reply.bootstrap.as_ref()).undecided;
        self.set_unidentified(target, is_unidentified);
        // A failed challenge is no objection: the next one may succeed.
        if let Err(HandshakeFailure::Rejected(rejection) | HandshakeFailure::RejectedByPeer(rejection)) = outcome
            && rejection != Rejection::Unproven
        {
            let (peer, _) = handshake::read_reply(reply, self.identity.member);
            let urls = self.addresses().remove(&target).unwrap_or_default();
            self.record_refusal(peer, urls, rejection).map_err(HandshakeFailure::Disk)?;
        }
        outcome
    }

    fn admit_reply(&self, target: MemberId, reply: &pb::HelloReply) -> Result<(Admitted, LogIndex), HandshakeFailure> {
        let (peer, rejected) = handshake::read_reply(reply, self.identity.member);
        let is_same_cluster = peer.cluster == self.identity.cluster;
        // A different member has this address; its reply must not be attributed to `target`.
        if peer.member != target && is_same_cluster {
            return Err(HandshakeFailure::Rejected(Rejection::Addressee));
        }
        // The peer knows this member's ID from earlier, so the cluster exists.
        if is_same_cluster && matches!(rejected, Some(Rejection::Incarnation | Rejection::Removed)) {
            self.record_cluster_seen(&mut self.lock()).map_err(HandshakeFailure::Disk)?;
        }

        let theirs = Bootstrap::decode(reply.bootstrap.as_ref());
        // This member dialed the peer, so it knows the peer already.
        let may_be_guest = false;
        match rejected {
            Some(Rejection::Incarnation) if is_same_cluster && reply.known_incarnation != self.identity.incarnation => {
                Err(HandshakeFailure::Emptied { known: reply.known_incarnation })
            }
            Some(Rejection::Removed) if is_same_cluster => Err(HandshakeFailure::Removed),
            // An emptied peer cannot accept the cohort either. Report the more precise cause.
            Some(Rejection::History)
                if self.bootstrap().cohort.get(&target).is_some_and(|known| *known != reply.incarnation) =>
            {
                Err(HandshakeFailure::Rejected(Rejection::Incarnation))
            }
            Some(rejection) => Err(HandshakeFailure::RejectedByPeer(rejection)),
            None => match self.admit(&peer, &theirs, may_be_guest) {
                Ok(admitted) => {
                    self.lock().accepted.insert(target, peer.incarnation);
                    // This member may have chosen its cohort after it sent the hello. An undecided peer has then not
                    // received the cohort, even if `admit` found a cohort here.
                    Ok((Admitted { lacked_cohort: theirs.undecided, ..admitted }, peer.last))
                }
                Err(AdmissionError::Rejected { rejection, .. }) => Err(HandshakeFailure::Rejected(rejection)),
                Err(AdmissionError::Disk(error)) => Err(HandshakeFailure::Disk(error)),
            },
        }
    }
}

/// Maximum addresses accepted from a hello. Members have only a few.
const MAX_URLS: usize = 8;

/// Returns the advertised URLs that can be dialed.
fn reachable(urls: &[String]) -> Vec<String> {
    let is_url = |url: &&String| Endpoint::parse(url).is_ok_and(|url| url.check_reachable().is_ok());
    urls.iter().filter(is_url).take(MAX_URLS).cloned().collect()
}
