//! Bounds the key-values in responses: ranges in transactions, and `prev_kv`.
//!
//! They grow with the data, not with the request. So only the member that the client waits on collects them, and only up
//! to its own limit. That limit decides the response and never the effect of a write, which is the same on all members.

use std::ops::ControlFlow;

use conclave_storage::{engine::Read, types::MemberId};
use conclave_wire::{conclave::raft::v1::RequestId, etcdserverpb as pb, mvccpb::KeyValue};

use super::query::{header, key_value, query};
use crate::{
    error::Error,
    mvcc::{self, Position, Sink, Summary, VersionRef},
};

/// Keeps a response below the 2 GiB that gRPC clients accept, whatever is configured.
const MAX_BYTES: usize = 2_000 << 20;
/// The limit under [`Recipients::All`].
const DEFAULT_BYTES: usize = 64 << 20;
/// Available to every response, however much the others in its batch took.
const MIN_BYTES: usize = 64 << 10;
/// The ranges of a writing transaction delay all later entries on this member. No further range starts after this time.
const MAX_READ_MS: u64 = 3_000;

/// The entries whose responses carry key-values.
#[derive(Clone, Copy, Debug)]
pub enum Recipients {
    /// Every entry, for tools and tests that inspect all responses.
    All,
    /// No entry, as when a restore replays entries for which no client waits.
    None,
    /// Those that this process proposed. The responses of one batch share `max_bytes`.
    Local {
        member: MemberId,
        /// Distinguishes this process from earlier runs of the member.
        boot: u64,
        max_bytes: usize,
        now_ms: fn() -> u64,
    },
}

impl Recipients {
    /// The budget for an entry, given the bytes that earlier responses of its batch hold. None: no client waits for it.
    pub(super) fn budget(self, request: Option<RequestId>, earlier_bytes: usize) -> Option<ReplyBudget> {
        let budget = |max_bytes: usize| ReplyBudget::new(max_bytes.saturating_sub(earlier_bytes).max(MIN_BYTES));
        match self {
            Self::All => Some(budget(DEFAULT_BYTES)),
            Self::None => None,
            Self::Local { member, boot, max_bytes, now_ms } => {
                let is_local = request.is_some_and(|id| id.member == member.0 && id.boot == boot);
                is_local.then(|| ReplyBudget { now_ms, ..budget(max_bytes) })
            }
        }
    }
}

/// The size limits of one response.
pub(super) struct ReplyBudget {
    max_bytes: usize,
    used: usize,
    now_ms: fn() -> u64,
    /// When the response's first range began. [`MAX_READ_MS`] counts from then.
    first_range_ms: Option<u64>,
    timed_out: bool,
}

/// Collects one range, and stops the read or its sort when the budget is exhausted.
pub(super) struct Collector<'b> {
    pub(super) budget: &'b mut ReplyBudget,
    pub(super) kvs: &'b mut Vec<KeyValue>,
}

impl Sink for Collector<'_> {
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
        if !self.budget.charge(version.key.len() + version.value.len()) {
            return ControlFlow::Break(());
        }
        self.kvs.push(key_value(version));
        ControlFlow::Continue(())
    }

    /// Decides whether a sorted range may buffer `bytes` of rows before it passes them to `push`.
    fn reserve(&mut self, bytes: usize) -> ControlFlow<()> {
        // Check the size without charging it. The sort frees each row as it passes the row to `push`, and `push`
        // charges the row, so a charge here would count it twice.
        if bytes <= self.budget.max_bytes.max(MIN_BYTES) {
            return ControlFlow::Continue(());
        }

        // The sort alone is too large. Exhaust the budget, so that `finish` reports the error.
        self.budget.charge(bytes);
        ControlFlow::Break(())
    }
}

impl ReplyBudget {
    /// Creates a budget without a time limit: its clock stands still at 0.
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes: max_bytes.min(MAX_BYTES), used: 0, now_ms: || 0, first_range_ms: None, timed_out: false }
    }

    /// Charges a key-value of this many bytes, and returns whether it fits. Once one does not, no later one does.
    pub(super) fn charge(&mut self, bytes: usize) -> bool {
        self.used = self.used.saturating_add(bytes + size_of::<KeyValue>());
        self.used <= self.max_bytes
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Reads a range. None: the budget is exhausted.
    pub(super) fn range(
        &mut self,
        read: &impl Read,
        at: Position,
        r: &pb::RangeRequest,
    ) -> Result<Option<pb::RangeResponse>, Error> {
        let now_ms = (self.now_ms)();
        let started_ms = *self.first_range_ms.get_or_insert(now_ms);
        self.timed_out |= now_ms.saturating_sub(started_ms) > MAX_READ_MS;
        if self.timed_out || self.used > self.max_bytes {
            return Ok(None);
        }

        let mut kvs = Vec::new();
        let mut sink = Collector { budget: self, kvs: &mut kvs };
        let summary = mvcc::range_into(read, at, &query(r)?, &mut sink)?;
        Ok(summary.map(|Summary { count, more }| pb::RangeResponse { header: header(at.revision), kvs, more, count }))
    }

    /// The bytes that the response to a write holds, or the error that replaces it.
    pub(super) fn finish(self) -> Result<usize, Error> {
        if self.used > self.max_bytes {
            Err(Error::AppliedReplyTooLarge)
        } else if self.timed_out {
            Err(Error::AppliedReplyTooSlow)
        } else {
            Ok(self.used)
        }
    }
}
