//! Briefly delays proposals so that they share one write, sync, message and acknowledgement per member.
//!
//! A leader with a batch in flight collects proposals until that batch is applied, and a follower until its current
//! sync finishes. The delay is at most [`MAX_BATCH_DELAY_MS`], so batches are still pipelined on a slower disk. A
//! leader that waits only for its followers gives up sooner, after [`MAX_NETWORK_DELAY_MS`]. A sole voter does not
//! wait, since its log batches writes anyway.
//!
//! `make bench` with three members measures the gain (`docs/internals/decisions/cluster.md`).
//!
//! The driver asks [`ProposalBatcher::until_ms`] before it proposes. A *step* is one output of Raft, which the log
//! thread writes and syncs. *Forwarded* proposals are those that other members sent to this one.

use conclave_storage::types::LogIndex;

use super::{message::Message, proposals::MAX_MESSAGE_BYTES};

/// Maximum batching delay: a quarter of a slow disk's sync time.
const MAX_BATCH_DELAY_MS: u64 = 3;

/// Maximum batching delay of an idle leader. Across zones, a longer one would add half a round trip to each write.
const MAX_NETWORK_DELAY_MS: u64 = 1;

/// The delayed proposals and the step that they wait for.
#[derive(Default)]
pub(crate) struct ProposalBatcher {
    /// Forwarded proposals. This member's own proposals wait in `Proposals` instead.
    forwarded: Vec<Message>,
    /// When the last step went to the log thread.
    submitted_ms: u64,
    /// The last entry that went to the log thread.
    submitted: LogIndex,
}

/// The member state that determines whether to wait.
pub(crate) struct Progress {
    pub(crate) leading: bool,
    /// The log thread has a step to write.
    pub(crate) syncing: bool,
    pub(crate) committed: LogIndex,
    pub(crate) applied: LogIndex,
}

impl ProposalBatcher {
    /// Records that a step was sent to the log thread. `last` is its last entry, or `None` if it has no entries.
    pub(crate) fn record_submitted(&mut self, now_ms: u64, last: Option<LogIndex>) {
        self.submitted_ms = now_ms;
        self.submitted = last.unwrap_or(self.submitted);
    }

    /// Adds forwarded proposals.
    pub(crate) fn add(&mut self, forwarded: Vec<Message>) {
        self.forwarded.extend(forwarded);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.forwarded.is_empty()
    }

    /// Returns the time to wait until, or `None` to propose now.
    pub(crate) fn until_ms(&self, now_ms: u64, progress: &Progress) -> Option<u64> {
        let is_batch_in_flight = if progress.leading { self.submitted > progress.applied } else { progress.syncing };
        let is_busy = progress.syncing || progress.committed > progress.applied;
        let until_ms = self.submitted_ms + if is_busy { MAX_BATCH_DELAY_MS } else { MAX_NETWORK_DELAY_MS };

        // A full batch does not wait. Add one byte each, so that empty messages and entries are bounded too.
        let size = |message: &Message| 1 + message.entries.iter().map(|entry| entry.data.len() + 1).sum::<usize>();
        let has_room = self.forwarded.iter().map(size).sum::<usize>() < MAX_MESSAGE_BYTES;
        (is_batch_in_flight && has_room && now_ms < until_ms).then_some(until_ms)
    }

    /// Takes the delayed proposals.
    pub(crate) fn take(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.forwarded)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        log::{EntryKind, LogEntry},
        raft::message::MessageKind,
    };
    use conclave_storage::types::{MemberId, Term};

    /// A leader that has synced and committed entry 7.
    fn leader(applied: u64) -> Progress {
        Progress { leading: true, syncing: false, committed: LogIndex(7), applied: LogIndex(applied) }
    }

    fn forward(bytes: usize) -> Message {
        let data = Bytes::from(vec![0; bytes]);
        let entry = LogEntry { index: LogIndex(0), term: Term(0), kind: EntryKind::Normal, data };
        Message { entries: vec![entry], ..Message::new(MessageKind::Propose, MemberId(2), MemberId(1), Term(1)) }
    }

    #[test]
    fn a_leader_batches_until_apply_or_timeout() {
        let mut batcher = ProposalBatcher::default();
        assert_eq!(batcher.until_ms(100, &leader(0)), None, "nothing is on its way");
        batcher.record_submitted(100, Some(LogIndex(7)));
        batcher.record_submitted(101, None);
        assert_eq!(batcher.until_ms(101, &leader(6)), Some(104));
        assert_eq!(batcher.until_ms(101, &leader(7)), None, "it is applied");
        assert_eq!(batcher.until_ms(104, &leader(6)), None, "that takes too long");
    }

    #[test]
    fn a_leader_waits_longer_for_its_disk_than_for_its_followers() {
        let mut batcher = ProposalBatcher::default();
        batcher.record_submitted(100, Some(LogIndex(7)));
        let uncommitted = |syncing| Progress { syncing, committed: LogIndex(6), ..leader(6) };

        assert_eq!(batcher.until_ms(101, &uncommitted(true)), Some(103));
        assert_eq!(batcher.until_ms(100, &uncommitted(false)), Some(101));
        assert_eq!(batcher.until_ms(101, &uncommitted(false)), None);
    }

    #[test]
    fn a_follower_batches_only_while_syncing() {
        let mut batcher = ProposalBatcher::default();
        batcher.record_submitted(100, Some(LogIndex(7)));
        for syncing in [false, true] {
            let progress = Progress { leading: false, syncing, ..leader(6) };
            assert_eq!(batcher.until_ms(101, &progress), syncing.then_some(103));
        }
    }

    #[test]
    fn batched_bytes_are_bounded() {
        let mut batcher = ProposalBatcher::default();
        batcher.record_submitted(100, Some(LogIndex(7)));
        batcher.add(vec![forward(MAX_MESSAGE_BYTES / 2)]);
        assert_eq!(batcher.until_ms(100, &leader(6)), Some(103));
        batcher.add(vec![forward(MAX_MESSAGE_BYTES / 2)]);
        assert_eq!(batcher.until_ms(100, &leader(6)), None);
        assert_eq!(batcher.take().len(), 2);
        assert!(batcher.is_empty());
        assert_eq!(batcher.until_ms(100, &leader(6)), Some(103));
    }
}
