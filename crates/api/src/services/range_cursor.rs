//! Reads an unsorted range chunk by chunk, all at the revision of its first view.

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_node::handle::Handle;
use conclave_state::{
    error::Error,
    mvcc::{self, Progress, Published, Query, RangeRead, ReadView, Sink, Summary, VersionRef, Visitor},
};
use conclave_storage::types::Revision;
use tokio::task::JoinSet;

use super::{downloads::must_give_way, range_encoder::RangeReply, slices::SLICE};
use crate::policy::budget::BuildError;

/// How long the first view is kept. A view pins disk space, so a slower client continues on newer views at the old revision, and
/// fails if that revision is compacted.
const HOLD_VIEW: Duration = Duration::from_secs(60);

/// Keeps a view alive until this is dropped, for at most [`HOLD_VIEW`] or until it must give way to writes. It needs a
/// task, because a stalled call is not polled.
pub(crate) struct ViewGuard {
    _task: JoinSet<()>,
}

/// The position between two chunks.
#[derive(Clone)]
pub(crate) struct RangeCursor {
    published: Published,
    /// The first view. It is weak, so that the [`ViewGuard`] can release it while the client is not reading.
    view: Weak<ReadView>,
    revision: Revision,
    read: RangeRead,
    /// Tells the [`ViewGuard`] that the client still reads.
    has_advanced: Arc<AtomicBool>,
}

pub(crate) enum Next {
    More(Box<RangeCursor>),
    Done(Summary),
}

impl RangeCursor {
    pub(crate) fn new(handle: &Handle, view: Arc<ReadView>, query: Query) -> (Self, ViewGuard) {
        let revision = if query.revision.0 > 0 { query.revision } else { view.position.revision };
        let cursor = Self {
            published: Arc::clone(handle.published()),
            view: Arc::downgrade(&view),
            revision,
            read: RangeRead::new(query),
            has_advanced: Arc::default(),
        };

        let handle = handle.clone();
        let has_advanced = Arc::clone(&cursor.has_advanced);
        let mut task = JoinSet::new();
        task.spawn_local(async move {
            let stalled = must_give_way(&handle, || has_advanced.swap(false, Relaxed));
            let _ = tokio::time::timeout(HOLD_VIEW, stalled).await;
            drop(view);
            handle.reclaim_released_view();
        });
        (cursor, ViewGuard { _task: task })
    }

    /// Visits key-values for one slice of a few milliseconds, or until `visit` declines one. Returns a new cursor and
    /// leaves this one unchanged, so that a chunk which ran out of memory can be read again.
    pub(crate) fn advance(&self, visit: impl FnMut(VersionRef<'_>) -> ControlFlow<()>) -> Result<Next, Error> {
        self.has_advanced.store(true, Relaxed);
        let mut next = self.clone();
        let view = self.view.upgrade().unwrap_or_else(|| {
            // The first view has been released. Read the same revision from the history in the current view.
            next.read.pin(self.revision);
            self.published.load_full()
        });

        let mut effort = SLICE;
        let progress = mvcc::read_unless_compacted(&self.published, &view, next.read.query().revision, |view| {
            next.read.step(&view.view, view.position, &mut Visitor(visit), &mut effort)
        })?;
        Ok(match progress {
            Progress::Done(summary) => Next::Done(summary),
            Progress::Paused | Progress::Declined => Next::More(Box::new(next)),
        })
    }

    /// Fills `chunk` with at most `max_keys` key-values, or with none if the slice ends first. Fails if there is no memory
    /// even for one.
    pub(crate) fn fill(&self, chunk: &mut RangeReply, max_keys: usize) -> Result<Next, BuildError> {
        let mut flow = ControlFlow::Continue(());
        let next = self.advance(|version| {
            flow = if chunk.keys() < max_keys { chunk.push(version) } else { ControlFlow::Break(()) };
            flow
        })?;
        if flow.is_break() && chunk.keys() == 0 { Err(chunk.exhausted().into()) } else { Ok(next) }
    }
}
