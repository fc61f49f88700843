//! Withholds a committed membership change, and later entries, until its commit index is durable.
//!
//! The commit index normally needs no sync, since the next leader supplies it again. But when one of two members is
//! removed, the other becomes its own quorum. If a crash lost that fact, it would need the vote of a member that has
//! exited, and no leader could ever be elected. So a member reveals a change to its clients or the removed member only
//! once it cannot lose it. This costs two syncs per change.
//!
//! The queue is bounded by the entries committed during two syncs.

use std::collections::VecDeque;

use conclave_storage::types::LogIndex;

use crate::log::LogEntry;

/// Withheld entries, each batch with the step that must be durable first.
#[derive(Debug, Default)]
pub(super) struct DeferredCommits(VecDeque<(u64, Vec<LogEntry>)>);

impl DeferredCommits {
    /// Queues entries. If they include a change, `required_step` is the step that must be durable first. Later entries wait
    /// with it.
    pub(super) fn add(&mut self, entries: Vec<LogEntry>, required_step: Option<u64>) {
        if !entries.is_empty() {
            let required_step = required_step.or(self.0.back().map(|(required_step, _)| *required_step)).unwrap_or(0);
            self.0.push_back((required_step, entries));
        }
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
