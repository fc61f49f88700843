//! Withholds a committed membership change, and later entries, from apply until its commit index is durable.
//!
//! The commit index normally needs no sync, since the next leader supplies it again. A membership change is the
//! exception. Without the sync, this could happen in a cluster of A and B:
//!
//! 1. The removal of B commits, and A applies it. B learns that it was removed, and exits.
//! 2. A crashes, and restarts with a state and a commit index from before the removal.
//! 3. A believes that B is still a voter, and needs its vote. No leader can ever be elected.
//!
//! The driver therefore passes all committed entries through this queue. A *step* is one numbered output of Raft, and a
//! step that commits a change also syncs the commit index. That takes two syncs, one for each copy of the HardState, so
//! the queue is bounded by the entries committed during two syncs.

use std::collections::VecDeque;

use conclave_storage::types::LogIndex;

use crate::log::LogEntry;

/// Withheld entries, each batch with the step that must be durable first.
#[derive(Debug, Default)]
pub(super) struct DeferredCommits(VecDeque<(u64, Vec<LogEntry>)>);

impl DeferredCommits {
    /// Queues committed entries. If they include a membership change, `required_step` is the step that must be durable
    /// before they are applied. Otherwise they wait only for the entries ahead of them.
    pub(super) fn add(&mut self, entries: Vec<LogEntry>, required_step: Option<u64>) {
        if entries.is_empty() {
            return;
        }
        // Step 0 is always durable.
        let step_of_previous_batch = self.0.back().map_or(0, |(step, _)| *step);
        debug_assert!(
            required_step.is_none_or(|step| step >= step_of_previous_batch),
            "later entries never wait for an earlier step"
        );
        self.0.push_back((required_step.unwrap_or(step_of_previous_batch), entries));
    }

    /// Returns the entries that may be applied once steps up to `durable` are synced.
    pub(super) fn release(&mut self, durable: u64) -> Vec<LogEntry> {
        let mut released = Vec::new();
        while self.0.front().is_some_and(|(required_step, _)| *required_step <= durable) {
            let Some((_, entries)) = self.0.pop_front() else { break };
            if released.is_empty() {
                released = entries;
            } else {
                released.extend(entries);
            }
        }
        released
    }

    /// Drops the entries covered by a snapshot at `index`.
    pub(super) fn restart_after(&mut self, index: LogIndex) {
        for (_, entries) in &mut self.0 {
            entries.retain(|entry| entry.index > index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::EntryKind;
    use conclave_storage::types::Term;

    fn entries(indexes: std::ops::Range<u64>) -> Vec<LogEntry> {
        let entry = |index| LogEntry {
            index: LogIndex(index),
            term: Term(1),
            kind: EntryKind::Normal,
            data: bytes::Bytes::new(),
        };
        indexes.map(entry).collect()
    }

    #[test]
    fn entries_after_a_withheld_change_are_also_withheld() {
        let mut withheld = DeferredCommits::default();
        withheld.add(entries(1..3), None);
        assert_eq!(withheld.release(0), entries(1..3), "nothing is durable, and nothing has to be");
        withheld.add(entries(3..5), Some(7));
        withheld.add(entries(5..6), None);
        withheld.add(entries(6..7), Some(9));
        assert_eq!(withheld.release(6), []);
        assert_eq!(withheld.release(7), entries(3..6));
        withheld.add(entries(7..9), None);
        withheld.restart_after(LogIndex(7));
        assert_eq!(withheld.release(9), entries(8..9));
    }
}
