//! What raft-rs 0.7.0 requires of its caller, and where each requirement is enforced.
//!
//! | Requirement | Enforced by |
//! |---|---|
//! | `entries` returns the whole range unless a size limit cuts it, and at least one entry | `storage::tests` |
//! | `term` knows the entry before `first_index`, and fails only as compacted or unavailable | `storage::tests` |
//! | Only asynchronous reads and snapshots may be temporarily unavailable | `storage::tests` |
//! | At start, `first_index - 1 <= applied <= commit <= last_index` | `reconcile::fit`, [`Core::assert_started`] |
//! | A `Ready`'s entries and snapshot are readable before it is advanced | [`Core::assert_stored`] |
//! | Raft is not stepped between `ready` and `advance_append_async` | [`Core::take_output`] makes both calls |
//! | `Ready`s are reported durable in order | assertion in `StepNumbers::record_durable` |
//! | Votes and acknowledgements are sent only after their sync | assertion in `Held::release` |
//! | Every committed entry is applied once, in order | [`Core::track_committed`] |
//! | `applied` passes a configuration change only after `apply_conf_change` | `Driver::report_applied`, script `membership` |
//! | No campaign starts while a committed configuration change is unapplied | [`Core::may_campaign`], `tests::restarts` |
//! | A campaign can read every entry after `applied` | [`Core::may_campaign`] |
//! | A new leader has no unsynced entries | [`Core::may_campaign`] |
//! | A leader that was removed steps down | [`Core::reconfigure`], script `membership` |
//! | The result of every snapshot transfer is reported | `node::tests::snapshots` |
//! | Read contexts are unique, and dropped reads are retried | `tests::waiting` |
//! | The election timeout stays below twice its minimum | `election_timeout_after` and its test |
//! | Peers send only well-formed messages | `admit`, `tests::invalid_messages` |

use conclave_storage::fs::LogIo;
use raft::Storage as _;

use super::{Core, StepOutput};
use crate::log::EntryKind;

impl<Io: LogIo> Core<Io> {
    /// Whether a timeout or a leadership transfer may start an election now.
    pub(super) fn may_campaign(&self) -> bool {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;

        // Before it campaigns, raft-rs searches all unapplied entries for configuration changes. If some are not in
        // memory, it would read them from disk on this thread at every timeout, or panic if they were compacted.
        let readable_from = log.first_index().max(raft.store().in_memory_from());
        let replaying = log.applied < log.committed && log.applied + 1 < readable_from;
        let up_to_date = self.last_conf_change <= log.applied && !replaying;

        // A new leader must have synced its log. Other candidates have, because their vote requests wait for the sync.
        // A sole voter wins without sending any.
        let unsynced = raft.prs().is_singleton() && log.persisted < log.last_index();

        // A fenced member's state differs from the majority's.
        up_to_date && !unsynced && !self.fenced
    }

    pub(super) fn assert_started(&self) {
        let log = &self.raw.raft.raft_log;
        let indexes = [log.first_index() - 1, self.emitted, log.committed, log.last_index()];
        assert!(indexes.is_sorted(), "compacted, applied, commit and last index are out of order: {indexes:?}");
    }

    pub(super) fn assert_stored(&self) {
        assert_eq!(self.raw.store().last_index(), Ok(self.last_index().0), "storage holds all entries of a Ready");
    }

    /// Advances `emitted`, the index of the last committed entry that was handed out for apply.
    pub(super) fn track_committed(&mut self, output: &StepOutput) {
        if let Some(snapshot) = &output.snapshot {
            self.emitted = snapshot.index.0;
        }
        for entry in &output.committed {
            self.emitted += 1;
            // raft-rs silently skips committed entries that were compacted too early.
            assert_eq!(entry.index.0, self.emitted, "committed entries have no gaps");
            if entry.kind != EntryKind::Normal {
                self.last_conf_change = entry.index.0;
            }
        }
    }
}
