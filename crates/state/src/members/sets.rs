//! All members and the voters among them, as separate types.
//!
//! Only [`Voters`] has a size and a quorum, so a decision cannot count a learner or a read replica by mistake.

use std::collections::BTreeSet;

use conclave_storage::types::MemberId;

use super::Member;

/// The members of a cluster, with or without a vote. Use [`Members::voters`] for any count or decision:
///
/// ```compile_fail,E0599
/// fn majority(members: &conclave_state::members::Members) -> usize {
///     members.len() / 2 + 1
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(Vec<Member>);

impl Members {
    pub fn iter(&self) -> impl Iterator<Item = &Member> + Clone {
        self.0.iter()
    }

    #[must_use]
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.iter().find(|member| member.id == id)
    }

    /// Returns whether there is any member besides `id`.
    #[must_use]
    pub fn has_other_than(&self, id: MemberId) -> bool {
        self.iter().any(|member| member.id != id)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the members that have a vote now.
    #[must_use]
    pub fn voters(&self) -> Voters {
        Voters::among(self.iter().map(|member| (member.id, member.votes())))
    }

    /// Like [`Members::voters`], but includes added voters that have not joined. etcd's rules for membership changes
    /// count those.
    #[must_use]
    pub fn listed_voters(&self) -> Voters {
        Voters::among(self.iter().map(|member| (member.id, !member.learner)))
    }

    /// Returns the records, for a response or a report.
    #[must_use]
    pub fn into_list(self) -> Vec<Member> {
        self.0
    }
}

impl From<Vec<Member>> for Members {
    fn from(members: Vec<Member>) -> Self {
        Self(members)
    }
}

impl IntoIterator for Members {
    type Item = Member;
    type IntoIter = std::vec::IntoIter<Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// The members that decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters(BTreeSet<MemberId>);

impl Voters {
    /// Selects the voters from pairs of a member and whether it votes.
    pub fn among(members: impl IntoIterator<Item = (MemberId, bool)>) -> Self {
        Self(members.into_iter().filter_map(|(id, votes)| votes.then_some(id)).collect())
    }

    pub fn iter(&self) -> impl Iterator<Item = MemberId> {
        self.0.iter().copied()
    }

    #[must_use]
    pub fn contains(&self, id: MemberId) -> bool {
        self.0.contains(&id)
    }

    /// Returns whether there is any voter besides `id`.
    #[must_use]
    pub fn has_other_than(&self, id: MemberId) -> bool {
        self.iter().any(|voter| voter != id)
    }

    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Counts the voters that satisfy `condition`.
    pub fn count(&self, condition: impl Fn(MemberId) -> bool) -> usize {
        self.iter().filter(|voter| condition(*voter)).count()
    }

    /// Returns whether a majority of the voters satisfies `condition`.
    pub fn has_quorum(&self, condition: impl Fn(MemberId) -> bool) -> bool {
        self.count(condition) >= self.quorum_after(0)
    }

    /// Returns the size of a majority after the number of voters has changed by `change`.
    #[must_use]
    pub fn quorum_after(&self, change: isize) -> usize {
        self.size().saturating_add_signed(change) / 2 + 1
    }

    /// Returns the value that a majority of the voters reports, if there is one.
    pub fn agreed<T: PartialEq>(&self, report: impl Fn(MemberId) -> Option<T>) -> Option<T> {
        self.iter().filter_map(&report).find(|value| self.has_quorum(|voter| report(voter).as_ref() == Some(value)))
    }

    #[must_use]
    pub fn without(mut self, id: MemberId) -> Self {
        self.0.remove(&id);
        self
    }
}
