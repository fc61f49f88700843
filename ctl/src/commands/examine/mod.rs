//! A look at a whole cluster, and what is to be said of it: for `status`, `doctor`, `top` and `check`.
//!
//! It promises that whatever is said of a cluster comes from one place: [`findings`] is a function of a [`Picture`]
//! alone, and a rule is silent about what nobody looked at. `status` looks at what members answer; `doctor` looks
//! closer ([`Closer`]), and the same rules then find more.
//!
//! *Invariants*
//! - Everything is asked at once and nothing is asked twice: a member that hangs costs `--command-timeout` once.
//! - Looking changes nothing, and is bounded: so many keys, so many bytes, so long a watch (`look`).
//! - Each finding names its evidence, what follows from it, and a command or a deed that mends it (`tests`).
//!
//! *Not here*: how it is shown (`status`, `doctor`, `top`).

mod closer;
mod look;
mod page;
mod pages;
mod rules;
mod traffic;

use std::collections::BTreeSet;

use conclave_proto::etcdserverpb as pb;
use serde::Serialize;

pub(super) use closer::look_closer;
pub(super) use look::{Lookout, look};
pub(super) use page::Page;
pub(super) use pages::{Pages, places};
pub(super) use rules::findings;
pub(super) use traffic::{EVERYTHING, Tally, Traffic};

use crate::client::Validity;

/// All that was answered.
#[derive(Debug, Default)]
pub(super) struct Picture {
    pub(super) cluster: u64,
    pub(super) members: Vec<Seen>,
    pub(super) alarms: Vec<pb::AlarmMember>,
    /// Whether the list of members comes from a majority.
    pub(super) agreed: bool,
    pub(super) closer: Closer,
}

#[derive(Debug)]
pub(super) struct Seen {
    pub(super) member: pb::Member,
    /// Its answer, or why there is none.
    pub(super) status: Result<pb::StatusResponse, String>,
    pub(super) page: Option<Page>,
    /// What its clock is ahead of ours, at least and at most, in seconds.
    pub(super) ahead: Option<(f64, f64)>,
    pub(super) certificate: Option<Validity>,
}

/// What only a closer look shows. Each part is empty or nothing where nobody looked.
#[derive(Debug, Default)]
pub(super) struct Closer {
    /// Now, in seconds since 1970.
    pub(super) now: i64,
    pub(super) asked: Vec<Asked>,
    /// Certificates are not checked, by the caller's wish.
    pub(super) unchecked: bool,
    /// An old revision that can still be read.
    pub(super) old_revision: Option<i64>,
    pub(super) users: Option<Users>,
    pub(super) keys: Option<Keys>,
    pub(super) changes: Option<Tally>,
    /// What could not be looked at, and why.
    pub(super) unseen: Vec<String>,
}

/// One of `--endpoints`.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) endpoint: String,
    /// The ids of the cluster and member that answered, or why nobody did.
    pub(super) answer: Result<(u64, u64), String>,
    /// `http` or `https`, if that is what it speaks and not what it was asked in.
    pub(super) speaks: Option<&'static str>,
    /// It says `http://`, and certificates were given.
    pub(super) bare: bool,
}

#[derive(Debug)]
pub(super) struct Users {
    /// Whether users are asked who they are.
    pub(super) enabled: bool,
    pub(super) names: Vec<String>,
}

/// Keys that were read to see how large they are.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) read: u64,
    pub(super) all: u64,
    /// The largest, with the size of their values in bytes.
    pub(super) largest: Vec<(Vec<u8>, u64)>,
}

/// How much it matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Weight {
    /// The cluster, or a part of it, does not serve as it should.
    Wrong,
    /// It serves, and will not if nobody does anything.
    Soon,
    /// Worth knowing.
    Note,
}

/// Something worth saying.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// Of the rule, for programs: it stays when texts change.
    pub(super) rule: &'static str,
    pub(super) weight: Weight,
    /// The evidence.
    pub(super) what: String,
    /// What follows from it.
    pub(super) consequence: String,
    /// What mends it.
    pub(super) todo: String,
}

pub(super) fn name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

impl Seen {
    fn new(member: pb::Member, status: Result<pb::StatusResponse, String>) -> Self {
        Self { member, status, page: None, ahead: None, certificate: None }
    }
}

impl Picture {
    pub(super) fn answered(&self) -> impl Iterator<Item = (&pb::Member, &pb::StatusResponse)> {
        self.members.iter().filter_map(|seen| Some((&seen.member, seen.status.as_ref().ok()?)))
    }

    /// The leader that those who answer agree on.
    pub(super) fn leader(&self) -> Option<u64> {
        let term = self.answered().map(|(_, status)| status.raft_term).max()?;
        let leaders: BTreeSet<u64> =
            self.answered().filter(|(_, status)| status.raft_term == term).map(|(_, status)| status.leader).collect();
        leaders.into_iter().find(|leader| *leader != 0)
    }

    /// The newest entry that is known to be committed.
    pub(super) fn newest(&self) -> u64 {
        self.answered().map(|(_, status)| status.raft_index).max().unwrap_or_default()
    }

    pub(super) fn revision(&self) -> i64 {
        self.answered().filter_map(|(_, status)| Some(status.header?.revision)).max().unwrap_or_default()
    }

    pub(super) fn role(&self, member: &pb::Member) -> &'static str {
        match (member.is_learner, self.leader() == Some(member.id)) {
            (_, true) => "leader",
            (true, _) => "learner",
            (false, _) => "voter",
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Seen> {
        self.members.iter().filter(|seen| !seen.member.is_learner)
    }

    /// The cluster in one line.
    pub(super) fn headline(&self) -> String {
        let leading = self.leader().and_then(|id| self.members.iter().find(|seen| seen.member.id == id));
        format!(
            "Cluster {:x}: {} members, {} answer. Leader: {}. Revision: {}.\n",
            self.cluster,
            self.members.len(),
            self.answered().count(),
            leading.map_or("none".to_owned(), |seen| crate::print::escaped(&name(&seen.member))),
            self.revision()
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
pub(super) mod tests;
