//! Who the members are, for whoever connects to them: told by apply, whenever the table of members changes.
//!
//! A member that lags behind has an old table. So nobody may conclude from its silence that somebody is a stranger; what
//! it says of removals is true for ever, because ids never come back.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::{engine::View, members, types::MemberId};

/// What a table of members says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// Where each member is reached by the others; this one is among them.
    pub members: BTreeMap<MemberId, Vec<String>>,
    /// Who of them has no vote.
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

/// The newest roster, for everybody who wants to follow it.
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
