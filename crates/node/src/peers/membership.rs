//! Publishes the member list for peer connections. Apply updates it whenever the table changes.
//!
//! A lagging member has an outdated table, so an unlisted peer may still be a member. Removals are permanent, because
//! IDs are never reused.

use std::collections::{BTreeMap, BTreeSet};

use conclave_state::members::{self, Members, Voters};
use conclave_storage::{engine::View, types::MemberId};
use tokio::sync::watch;

/// A summary of the membership table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The peer URLs of each member, including this one.
    pub members: BTreeMap<MemberId, Vec<String>>,
    /// The members without a vote.
    pub learners: BTreeSet<MemberId>,
    pub removed: BTreeSet<MemberId>,
}

impl MemberList {
    #[must_use]
    pub fn of(view: &View) -> Self {
        Self { removed: members::removed(view), ..members::all(view).into() }
    }

    pub(crate) fn voters(&self) -> Voters {
        Voters::among(self.members.keys().map(|id| (*id, !self.learners.contains(id))))
    }
}

impl From<Members> for MemberList {
    fn from(all: Members) -> Self {
        let learners = all.iter().filter(|member| !member.votes()).map(|member| member.id).collect();
        let members = all.into_iter().map(|member| (member.id, member.peer_urls)).collect();
        Self { members, learners, removed: BTreeSet::new() }
    }
}

/// Broadcasts the latest membership to subscribers.
#[derive(Debug)]
pub(crate) struct MemberListPublisher(watch::Sender<MemberList>);

impl MemberListPublisher {
    pub(crate) fn new(member_list: MemberList) -> Self {
        Self(watch::Sender::new(member_list))
    }

    pub(crate) fn publish(&self, view: &View) {
        self.set(MemberList::of(view));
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
