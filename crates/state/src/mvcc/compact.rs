//! Compaction, which makes history below a revision unreadable.
//!
//! Reads compare against the compacted revision in the position, so compaction takes effect as soon as it is applied.
//! Older history is deleted in the background (`Engine::drop_history`).
//!
//! The changes of the compacted revision itself remain, for watches that start there. The versions they replaced are no
//! longer readable and are stripped when the compaction is applied. Otherwise, deleting everything in one revision and
//! compacting there would free nothing until the next compaction.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Family, Key, Read, View},
    types::{Revision, Sub},
};

use super::{
    Position, feed,
    value::{Record, corrupt},
};
use crate::error::Error;

/// Maximum number of changes processed per step.
const STEP_CHANGES: usize = 1_000;
const STEP_BYTES: usize = 1 << 20;
/// Bytes of history that one call of [`Savings::extend`] reads, which takes about a second.
const ESTIMATE_BYTES: usize = 256 << 20;
/// The approximate size of a stored version without its key and value.
const VERSION_OVERHEAD_BYTES: usize = 32;

/// Returns the position after a compaction at `revision`. Follows etcd in the order of checks, and in accepting 0 once
/// if the store was never compacted.
pub fn compact(at: Position, revision: Revision) -> Result<Position, Error> {
    if revision <= at.compacted {
        return Err(Error::Compacted);
    }
    if revision > at.revision {
        return Err(Error::FutureRev);
    }
    Ok(Position { compacted: revision, ..at })
}

/// Strips the replaced versions from a batch of the compacted revision's changes, starting at `first`. Returns where to
/// resume. Idempotent.
pub fn forget_replaced(batch: &mut Batch, compacted: Revision, first: Sub) -> Option<Sub> {
    let bound = |revision, sub| Key::Log { revision, sub }.encode();
    let mut stripped: Vec<(Sub, Bytes)> = Vec::new();
    let mut seen = 0;
    let mut bytes = 0;
    let mut log = batch.scan(Family::Log, &bound(compacted, first), Some(&bound(compacted.next(), Sub(0))));
    let mut next = None;
    while log.valid() {
        let Ok(Key::Log { sub, .. }) = Key::decode(Family::Log, log.key()) else { corrupt("change's key", log.key()) };
        if seen >= STEP_CHANGES || bytes >= STEP_BYTES {
            next = Some(sub);
            break;
        }
        let record = Record::decode(log.value());
        if record.before.is_some() {
            let encoded = Record { before: None, ..record }.encode();
            bytes += encoded.len();
            stripped.push((sub, encoded));
        }
        seen += 1;
        log.next();
    }
    drop(log);

    for (sub, encoded) in stripped {
        batch.put(&Key::Log { revision: compacted, sub }, encoded);
    }
    next
}

/// An estimate of the bytes that a compaction at `revision` would free: the versions that were replaced or deleted up
/// to there, before compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savings {
    pub revision: Revision,
    pub bytes: u64,
}

impl Savings {
    /// The savings of a compaction that goes no further than the last one.
    #[must_use]
    pub fn none(compacted: Revision) -> Self {
        Self { revision: compacted.max(Revision::FIRST), bytes: 0 }
    }

    /// Adds later revisions, up to `last`, until `wanted_bytes` are reached. Ends early in a long history, and the next
    /// call continues there.
    ///
    /// # Errors
    /// `Compacted` if the history was dropped meanwhile.
    pub fn extend(&mut self, view: &View, last: Revision, wanted_bytes: u64) -> Result<(), Error> {
        let mut read_bytes = 0;
        feed::sweep(view, self.revision.next(), last, &mut |revision, _, encoded| {
            if revision > self.revision && (self.bytes >= wanted_bytes || read_bytes >= ESTIMATE_BYTES) {
                return ControlFlow::Break(());
            }

            let Record { key, before, .. } = Record::decode(encoded);
            self.bytes += before.map_or(0, |before| key.len() + before.value.len() + VERSION_OVERHEAD_BYTES) as u64;
            self.revision = revision;
            read_bytes += encoded.len();
            ControlFlow::Continue(())
        })?;
        Ok(())
    }
}
