//! Tracks which Raft steps are durable.
//!
//! Raft numbers each step that has output, but only some steps write to the log. If step 4 appends an entry and step 5
//! only answers a heartbeat, `submitted` is 4 and `latest` is 5. The sync of step 4 then completes both.

/// Step numbers, with `durable <= submitted <= latest`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StepNumbers {
    /// The last step that the log has synced.
    pub(super) durable: u64,
    /// The last step that was sent to the log.
    pub(super) submitted: u64,
    /// The last step that had any output.
    pub(super) latest: u64,
}

impl StepNumbers {
    pub(super) fn is_syncing(self) -> bool {
        self.durable < self.submitted
    }

    /// Records that the log has synced `step`.
    pub(super) fn record_durable(&mut self, step: u64) {
        assert!(step > self.durable && step <= self.submitted, "steps become durable in order");
        self.durable = step;
    }

    /// Returns the step up to which all are known to be durable, or to have written nothing.
    pub(super) fn last_needing_no_sync(self) -> u64 {
        if self.is_syncing() { self.durable } else { self.latest }
    }
}
