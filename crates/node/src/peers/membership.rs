//! Publishes the member list for peer connections. Apply updates it whenever the table changes.
//!
//! A lagging member has an outdated table, so an unlisted peer may still be a member. Removals are permanent, because
//! IDs are never reused.

use std::collections::{BTreeMap, BTreeSet};

use conclave_state::{
    members::{self, Members, Voters},
    mvcc::ReadView,
    state::Committed,
    version,
};
use conclave_storage::types::{LogIndex, MemberId};
use conclave_wire::conclave::raft::v1::command::Kind;
use tokio::sync::watch;

/// The feature level from which every member can prove itself to its peers.
const PROOF_LEVEL: u32 = 6;

/// The peer URLs of each member.
pub type Addresses = BTreeMap<MemberId, Vec<String>>;

/// The members of a guarded cluster, as of a log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roster {
    pub index: LogIndex,
    pub members: Addresses,
}

/// A summary of the membership table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The peer URLs of each member, including this one.
    pub members: Addresses,
    /// The members without a vote.
    pub learners: BTreeSet<MemberId>,
    pub removed: BTreeSet<MemberId>,
    /// Whether callers of the peer port must prove that they are members.
    pub is_guarded: bool,
    /// The applied index at which the list was read, or 0 if it is not from the store.
    pub index: LogIndex,
}

impl MemberList {
    #[must_use]
    pub fn of(current: &ReadView) -> Self {
        let view = &current.view;
        let is_guarded = current.is_auth_enabled && version::cluster(view).level >= PROOF_LEVEL;
        Self { removed: members::removed(view), is_guarded, index: current.applied, ..members::all(view).into() }
    }

    /// Returns `None` if the cluster is not guarded.
    #[must_use]
    pub fn roster(&self) -> Option<Roster> {
        self.is_guarded.then(|| Roster { index: self.index, members: self.members.clone() })
    }

    pub(crate) fn voters(&self) -> Voters {
        Voters::among(self.members.keys().map(|id| (*id, !self.learners.contains(id))))
    }
}

impl From<Members> for MemberList {
    fn from(all: Members) -> Self {
        let learners = all.iter().filter(|member| !member.votes()).map(|member| member.id).collect();
        let members = all.into_iter().map(|member| (member.id, member.peer_urls)).collect();
        Self { members, learners, ..Self::default() }
    }
}

/// Returns whether applying an entry can change [`MemberList::is_guarded`].
pub(crate) fn affects_guard(committed: &Committed) -> bool {
    let kind = committed.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref());
    matches!(kind, Some(Kind::AuthEnable(_) | Kind::AuthDisable(_) | Kind::AgreedLevel(_)))
}

/// Broadcasts the latest membership to subscribers.
#[derive(Debug)]
pub(crate) struct MemberListPublisher(watch::Sender<MemberList>);

impl MemberListPublisher {
    pub(crate) fn new(member_list: MemberList) -> Self {
        Self(watch::Sender::new(member_list))
    }

    pub(crate) fn publish(&self, current: &ReadView) {
        self.set(MemberList::of(current));
    }

    pub(crate) fn set(&self, now: MemberList) {
        self.0.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    pub(crate) fn follow(&self) -> watch::Receiver<MemberList> {
        self.0.subscribe()
    }
}
