//! Proposals wait a moment for others, so that one write, one sync, one message and one acknowledgement of each member serve
//! them all.
//!
//! A leader of several that has a batch on its way lets gather what is proposed until that batch is applied; a follower,
//! until its disk is done with one. None waits longer than [`GATHER_MS`], so where network and disk are slower than that,
//! batches still follow each other before the first is done. Who is alone does not wait at all: its log gathers by itself.
//!
//! What it gains is measured by `make bench` with three members: `docs/decisions/replication.md`.

use super::{message::Message, proposals::MAX_MESSAGE_BYTES};
use crate::types::LogIndex;

/// The longest that a proposal waits for others. A quarter of a sync of a slow disk.
const GATHER_MS: u64 = 3;

/// What waits, and for what.
#[derive(Default)]
pub(super) struct Gather {
    /// Proposals of other members; those of this one are parked where they wait for a leader too.
    theirs: Vec<Message>,
    /// When the last step went to the log thread, and the last entry that such a step had.
    submitted_ms: u64,
    submitted: LogIndex,
}

/// Where a member stands.
pub(super) struct Progress {
    pub(super) leading: bool,
    /// The log thread has a step to write.
    pub(super) syncing: bool,
    pub(super) applied: LogIndex,
}

impl Gather {
    /// A step goes to the log thread.
    pub(super) fn submitted(&mut self, now_ms: u64, last: Option<LogIndex>) {
        self.submitted_ms = now_ms;
        self.submitted = last.unwrap_or(self.submitted);
    }

    /// These came.
    pub(super) fn add(&mut self, theirs: Vec<Message>) {
        self.theirs.extend(theirs);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.theirs.is_empty()
    }

    /// Until when to wait; None: no longer.
    pub(super) fn until_ms(&self, now_ms: u64, at: &Progress) -> Option<u64> {
        let busy = if at.leading { self.submitted > at.applied } else { at.syncing };
        let until_ms = self.submitted_ms + GATHER_MS;
        // One more than their bytes, so that a flood of empty ones is bounded too.
        let size = |message: &Message| 1 + message.entries.iter().map(|entry| entry.data.len() + 1).sum::<usize>();
        let fits = self.theirs.iter().map(size).sum::<usize>() < MAX_MESSAGE_BYTES;
        (busy && fits && now_ms < until_ms).then_some(until_ms)
    }

    /// What waited.
    pub(super) fn take(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.theirs)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        node::{
            log::{EntryKind, LogEntry},
            message::MessageKind,
        },
        types::{MemberId, Term},
    };

    fn leader(applied: u64) -> Progress {
        Progress { leading: true, syncing: false, applied: LogIndex(applied) }
    }

    fn forward(bytes: usize) -> Message {
        let data = Bytes::from(vec![0; bytes]);
        let entry = LogEntry { index: LogIndex(0), term: Term(0), kind: EntryKind::Normal, data };
        Message { entries: vec![entry], ..Message::new(MessageKind::Propose, MemberId(2), MemberId(1), Term(1)) }
    }

    #[test]
    fn a_leader_waits_until_its_batch_is_applied_or_too_late() {
        let mut gather = Gather::default();
        assert_eq!(gather.until_ms(100, &leader(0)), None, "nothing is on its way");
        gather.submitted(100, Some(LogIndex(7)));
        gather.submitted(101, None);
        assert_eq!(gather.until_ms(101, &leader(6)), Some(104));
        assert_eq!(gather.until_ms(101, &leader(7)), None, "it is applied");
        assert_eq!(gather.until_ms(104, &leader(6)), None, "that takes too long");
    }

    #[test]
    fn a_follower_waits_for_its_disk_alone() {
        let mut gather = Gather::default();
        gather.submitted(100, Some(LogIndex(7)));
        for syncing in [false, true] {
            let at = Progress { leading: false, syncing, applied: LogIndex(6) };
            assert_eq!(gather.until_ms(101, &at), syncing.then_some(103));
        }
    }

    #[test]
    fn what_waits_is_bounded() {
        let mut gather = Gather::default();
        gather.submitted(100, Some(LogIndex(7)));
        gather.add(vec![forward(MAX_MESSAGE_BYTES / 2)]);
        assert_eq!(gather.until_ms(100, &leader(6)), Some(103));
        gather.add(vec![forward(MAX_MESSAGE_BYTES / 2)]);
        assert_eq!(gather.until_ms(100, &leader(6)), None);
        assert_eq!(gather.take().len(), 2);
        assert!(gather.is_empty());
        assert_eq!(gather.until_ms(100, &leader(6)), Some(103));
    }
}
