//! Decides a member's next step from the shared state. Performs no I/O.
//!
//! A double barrier lets a fixed number of members start and finish a *round* together. A member arrives by creating
//! `NAME/members/ID`, and leaves by deleting that key. Once enough have arrived and the previous round is over, the IDs
//! of the earliest are written to `NAME/round`. These are the round's *participants*, and it ends when all have left.

use std::collections::BTreeSet;

use crate::Listing;

/// Returns the key that lists the round's participants.
pub(super) fn key(name: &str) -> String {
    format!("{name}/round")
}

pub(super) fn member(name: &str, id: &str) -> String {
    format!("{name}/members/{id}")
}

/// The barrier at one revision.
pub(super) struct Round<'a> {
    /// Members whose keys exist, in arrival order.
    present: Vec<&'a str>,
    /// Participants of the latest round, including those that have left.
    participants: BTreeSet<&'a str>,
    /// Revision at which the latest round began, or 0.
    start_revision: i64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Start a round with these members, one ID per line, unless another has started since the revision `after`.
    Begin { members: String, after: i64 },
    /// The member is a participant of the current round, and may proceed.
    Go,
    /// The member's session ended or its key was deleted.
    Gone,
}

impl<'a> Round<'a> {
    pub(super) fn of(name: &str, all: &'a Listing) -> Self {
        let mut present = Vec::new();
        let mut round = Self { present: Vec::new(), participants: BTreeSet::new(), start_revision: 0 };
        for kv in &all.kvs {
            let Some(key) = kv.key.strip_prefix(name.as_bytes()).and_then(|key| std::str::from_utf8(key).ok()) else {
                continue;
            };
            if let Some(id) = key.strip_prefix("/members/") {
                present.push((kv.create_revision, id));
            } else if key == "/round" {
                round.participants = std::str::from_utf8(&kv.value).unwrap_or_default().lines().collect();
                round.start_revision = kv.mod_revision;
            }
        }

        present.sort_unstable();
        round.present = present.into_iter().map(|(_, id)| id).collect();
        round
    }

    /// Returns an arrived member's next step, or `None` to wait.
    pub(super) fn enter(&self, id: &str, round_size: usize) -> Option<Step> {
        if !self.present.contains(&id) {
            Some(Step::Gone)
        } else if self.participants.contains(id) {
            Some(Step::Go)
        } else if self.is_finished() && self.present.len() >= round_size {
            Some(Step::Begin { members: self.present[..round_size].join("\n"), after: self.start_revision })
        } else {
            None
        }
    }

    /// Returns whether a member that has left can stop waiting.
    pub(super) fn is_finished_for(&self, id: &str) -> bool {
        // A newer round implies that this member's round has ended.
        !self.participants.contains(id) || self.is_finished()
    }

    /// Returns whether all participants of the latest round have left. Also true before the first round.
    fn is_finished(&self) -> bool {
        !self.present.iter().any(|id| self.participants.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use conclave_proto::mvccpb::KeyValue;

    use super::*;

    /// A fake store with the operations that members perform.
    #[derive(Default)]
    struct Store {
        all: Listing,
    }

    impl Store {
        fn put(&mut self, key: String, value: &str) {
            self.all.revision += 1;
            self.all.kvs.retain(|kv| kv.key != key);
            let revision = self.all.revision;
            self.all.kvs.push(KeyValue {
                key: key.into(),
                value: value.to_owned().into(),
                create_revision: revision,
                mod_revision: revision,
                ..Default::default()
            });
        }

        fn add_member(&mut self, id: &str) {
            self.put(member("b", id), "");
        }

        fn remove_member(&mut self, id: &str) {
            self.all.revision += 1;
            self.all.kvs.retain(|kv| kv.key != member("b", id));
        }

        fn step(&self, id: &str) -> Option<Step> {
            Round::of("b", &self.all).enter(id, 2)
        }

        fn begin(&mut self, id: &str) {
            match self.step(id) {
                Some(Step::Begin { members, after }) => {
                    assert_eq!(after, Round::of("b", &self.all).start_revision);
                    self.put(key("b"), &members);
                }
                step => panic!("{id} does not begin a round, but {step:?}"),
            }
        }

        fn is_finished_for(&self, id: &str) -> bool {
            Round::of("b", &self.all).is_finished_for(id)
        }
    }

    #[test]
    fn rounds_follow_each_other() {
        let mut store = Store::default();
        store.add_member("z");
        assert_eq!(store.step("z"), None, "one is not enough");
        store.add_member("a");
        store.add_member("late");
        store.begin("late");
        assert_eq!((store.step("z"), store.step("a")), (Some(Step::Go), Some(Step::Go)));
        assert_eq!(store.step("late"), None, "the first ones take part");
        store.remove_member("a");
        assert!(!store.is_finished_for("a"), "z is inside");
        store.add_member("a2");
        assert_eq!(store.step("a2"), None, "the round is not over");
        // It died.
        store.remove_member("z");
        assert!(store.is_finished_for("a"));
        store.begin("a2");
        assert_eq!((store.step("late"), store.step("a2")), (Some(Step::Go), Some(Step::Go)));
        assert!(store.is_finished_for("a"), "regardless of when it checks");
        assert!(!store.is_finished_for("late"));
    }

    #[test]
    fn a_participant_that_leaves_before_a_round_is_not_counted() {
        let mut store = Store::default();
        store.add_member("a");
        store.remove_member("a");
        store.add_member("b");
        assert_eq!((store.step("a"), store.step("b")), (Some(Step::Gone), None));
    }

    #[test]
    fn unexpected_keys_and_values_are_ignored() {
        let mut store = Store::default();
        store.put("b/else".to_owned(), "");
        store.put(key("b"), "nobody\n\n");
        store.add_member("a");
        store.add_member("b");
        store.begin("a");
        assert_eq!(store.step("b"), Some(Step::Go));
    }
}
