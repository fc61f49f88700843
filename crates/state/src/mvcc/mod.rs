//! Implements the multi-version key space on top of the engine.
//!
//! Each modifying request creates one revision. Keys can be read, listed and counted at any revision from the compacted
//! one on, and changes can be replayed in order. Results match etcd 3.7, but the layout differs: `cur` holds only
//! current versions, so a get is one lookup and a list never skips old versions.
//!
//! The *feed* is that replay of changes, which watchers read. A *sub* is a change's index within its revision.
//!
//! The column families are:
//!
//! - `cur`: user key → current version. Serves current reads.
//! - `log`: revision, sub → the change and the version it replaced. Serves the feed and historical reads.
//! - `idx`: user key, revision, sub → empty. Locates a change that superseded a version (`past`).
//! - `gone`: user key → revision of its deletion. Serves historical lists.
//! - `count`: end of a key range (a *bucket*) → number of keys in that range.
//! - `val` and `superseded`: large values, and the revisions at which they can be deleted (`large`).
//! - `heads`: user key → current version without its value. Local to the member, and serves reads that need no values.
//!
//! # Example: one key
//!
//! | Revision | Request | `cur` afterwards | Added to `log` | Also written |
//! |---|---|---|---|---|
//! | 2 | put `a` = `x` | `x` of revision 2 | created `x` | |
//! | 3 | put `a` = `y` | `y` of revision 3 | `y` replaced `x` of revision 2 | |
//! | 4 | delete `a` | nothing | deleted `y` of revision 3 | `idx`: `a`, 4; `gone`: `a` → 4 |
//!
//! A get at revision 2 now finds nothing in `cur`. `idx` leads it to change 4, whose replaced version is from revision 3
//! and still too new. Change 3 then yields `x`. A list at revision 2 learns from `gone` that it must consider `a`.
//!
//! A watch from revision 3 reads `log` forwards. After a compaction at 3 that watch still works, the get at 2 fails,
//! and change 2 can be dropped.
//!
//! # Invariants
//!
//! - A read at Q sees all changes up to Q and none after. It returns the current version or else the one replaced by
//!   the first change after Q, provided that version is not newer than Q (`past`; the model test covers all revisions
//!   and options).
//! - A revision is atomic. If it changes a key twice, as some etcd transactions may, reads see the last change.
//!   Watchers see every change, each with the version from before the revision (model test).
//! - Sub-revisions are consecutive, as are revisions above the compacted one (checked by `feed::walk`).
//! - Nothing below the compacted revision is read, and of that revision only its changes. A compaction is therefore
//!   complete once its revision is written, and history may be dropped at any time, in any order or partially (the
//!   model test drops it after each compaction).
//! - Counts are exact (`count`; the model test compares each with a scan).
//! - The same changes produce the same bytes on every member, apart from `heads`. Nothing here uses a clock,
//!   randomness or an unordered map.
//! - A revision written in chunks has the same result after a crash between any two ([`Changes`]; model test).
//! - Memory is bounded by the result size, or by a stated limit if the result is small: `select`, `hash`, [`Changes`].
//!
//! # The path of a change
//!
//! 1. For a committed entry, `state` creates a [`Changes`] over the batch, with the next revision.
//! 2. `put` and `delete` write the change and the replaced version to `log`, and the new version to `cur` (or the
//!    deletion to `gone`). They update `idx`, `count` and `heads` as needed.
//! 3. `state` writes the batch and publishes a [`ReadView`], which makes the whole revision visible.
//! 4. The result of [`Changes::take`] goes to the watch hub. Watchers that miss it read it with [`feed`].
//! 5. A [`compact`] at the change's revision makes the replaced version unreachable, and one above it the change
//!    itself.
//!
//! # Historical reads
//!
//! A view does not prevent history from being dropped. Historical reads, the feed and the hash therefore use
//! [`read_unless_compacted`] or [`hash_published`], which recheck the published compacted revision afterwards. Current reads need
//! only `cur`, `val`, `count` and `heads`, and stay valid in an old view indefinitely.
//!
//! # Related modules
//!
//! `state` handles authorization, transactions and leases. `node` decides when to drop history, and `engine` drops it
//! and encodes keys. `watch` notifies watchers, and `api` handles etcd's messages.

mod large;
mod large_check;
mod value;

mod effort;
mod heads;
mod hints;
mod log_reader;
mod past;
mod query;
mod select;
mod walk;

mod browse;
mod count;
mod counter;
mod deleted;
mod range;
mod range_read;
mod totals;

mod change;
mod compact;
mod feed;

mod combine;
mod exchange;
mod hash;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(any(test, feature = "testing"))]
pub mod tests;

pub use browse::{Browse, KeyInfo, browse, count_in, last_deletion};
pub use change::{Change, Changes, Deleted, Kind};
pub use compact::{Savings, compact, forget_replaced};
pub use count::{BucketBuilder, count_all};
pub use deleted::{deletion_of_key, visit_deleted};
pub use effort::Effort;
pub use exchange::{
    Exported, LogImporter, RecordSink, export_compacted, export_history, import_current, import_indexes, put_position,
};
pub use feed::{FeedChunk, Interest, Needs, changes_of, feed, feed_matching};
pub use hash::{HashKv, hash_compaction, hash_kv, hash_published};
pub use heads::Backfill;
pub use large::{LARGE_VALUE_BYTES, LARGE_VALUE_LEVEL, pending_release, release_values};
pub use large_check::{LargeValueError, check_large_values};
pub use past::first_change;
pub use query::{KeyRange, Query, Sort, SortTarget, Summary, Version, VersionRef};
pub use range::{Measured, get, measure, range, range_into, read_chunk, read_chunk_while};
pub use range_read::{Progress, RangeRead, Sink, Visitor};
pub use value::{inline_value, value_len};

use conclave_storage::{
    engine::{View, fatal},
    types::{LogIndex, Revision},
};

use crate::error::Error;

/// The current and compacted revisions of a [`conclave_storage::engine::View`] or a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub revision: Revision,
    /// [`Revision::NEVER`] until the first compaction.
    pub compacted: Revision,
}

/// A consistent view for readers, published after each written batch.
#[derive(Clone)]
pub struct ReadView {
    pub applied: LogIndex,
    pub position: Position,
    /// Whether reads require authorization.
    pub is_auth_enabled: bool,
    pub view: View,
}

/// The latest [`ReadView`], shared by all readers.
pub type Published = std::sync::Arc<arc_swap::ArcSwap<ReadView>>;

/// Runs a read that needs history from `revision` on, then validates it against the latest compacted revision. A view
/// does not protect history from a concurrent compaction. Revision 0 means a current read, which needs no check.
///
/// Apply does not need this: history is dropped only up to the durably compacted revision, and apply never reads below
/// that.
pub fn read_unless_compacted<T>(
    published: &Published,
    view: &ReadView,
    revision: Revision,
    read: impl FnOnce(&ReadView) -> Result<T, Error>,
) -> Result<T, Error> {
    let response = read(view);
    if revision.0 > 0 && revision < published.load().position.compacted {
        return Err(Error::Compacted);
    }
    match response {
        // The read missed history that no compaction can have dropped.
        Err(Error::Compacted) if revision.0 > 0 && revision >= view.position.compacted => {
            lost_history(view.position, revision)
        }
        response => response,
    }
}

/// Stops the process because uncompacted history is missing.
#[cold]
fn lost_history(at: Position, revision: Revision) -> ! {
    fatal(
        &format!("revision {revision} cannot be read"),
        format_args!(
            "changes are missing, although the store at revision {} is compacted only below {}",
            at.revision, at.compacted
        ),
    )
}

impl From<past::MissingHistory> for Error {
    /// Assumes that the read raced with a compaction. [`read_unless_compacted`] and [`hash_published`] verify this, since nothing
    /// else returns `Compacted` for a revision that the view has.
    fn from(_: past::MissingHistory) -> Self {
        Self::Compacted
    }
}
