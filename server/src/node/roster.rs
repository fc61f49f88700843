//! Publishes the membership (roster) for peer connections. Apply updates it whenever the table changes.
//!
//! A lagging member has an outdated table, so an unlisted peer may still be a member. Removals are permanent, because
//! IDs are never reused.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::{engine::View, members, types::MemberId};

/// A summary of the membership table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The peer URLs of each member, including this one.
    pub members: BTreeMap<MemberId, Vec<String>>,
    /// The members without a vote.
    pub learners: BTreeSet<MemberId>,
    pub removed: BTreeSet<MemberId>,
}

impl Roster {
    #[must_use]
    pub fn of(view: &View) -> Self {
        let all = members::all(view);
        let learners = all.iter().filter(|member| member.learner).map(|member| member.id).collect();
        let members = all.into_iter().map(|member| (member.id, member.peer_urls)).collect();
        Self { members, learners, removed: members::removed(view) }
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.members.keys().copied().filter(|id| !self.learners.contains(id))
    }

    pub(super) fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }
}

/// Broadcasts the latest membership to subscribers.
#[derive(Debug)]
pub(super) struct Rosters(watch::Sender<Roster>);

impl Rosters {
    pub(super) fn new(roster: Roster) -> Self {
        Self(watch::Sender::new(roster))
    }

    pub(super) fn publish(&self, view: &View) {
        self.set(Roster::of(view));
    }

    pub(super) fn set(&self, now: Roster) {
        self.0.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    pub(super) fn follow(&self) -> watch::Receiver<Roster> {
        self.0.subscribe()
    }
}
