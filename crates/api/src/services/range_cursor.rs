//! Reads an unsorted range chunk by chunk, all at the revision of its first view.

use std::{
    ops::ControlFlow,
    sync::{Arc, Weak},
    time::Duration,
};

use conclave_state::{
    error::Error,
    mvcc::{self, Published, Query, ReadView, Sink, Summary, VersionRef},
};
use conclave_storage::types::Revision;
use tokio::task::JoinSet;

use super::range_encoder::RangeReply;
use crate::policy::budget::BuildError;

/// How long the first view is kept. A view pins disk space, so a slower client continues on newer views at the old revision, and
/// fails if that revision is compacted.
const HOLD_VIEW: Duration = Duration::from_secs(60);

/// Keeps a view alive until this is dropped, for at most [`HOLD_VIEW`]. It needs a task, because a stalled call is not polled.
pub(crate) struct ViewGuard {
    _task: JoinSet<()>,
}

/// The position between two chunks.
#[derive(Clone)]
pub(crate) struct RangeCursor {
    published: Published,
    view: Weak<ReadView>,
    revision: Revision,
    /// The rest of the range, and the rest of the client's limit.
    query: Query,
    visited: i64,
}

pub(crate) enum Next {
    More(Box<RangeCursor>),
    Done(Summary),
}

impl RangeCursor {
    pub(crate) fn new(published: &Published, view: Arc<ReadView>, query: Query) -> (Self, ViewGuard) {
        let revision = if query.revision.0 > 0 { query.revision } else { view.position.revision };
        let cursor =
            Self { published: Arc::clone(published), view: Arc::downgrade(&view), revision, query, visited: 0 };
        let mut task = JoinSet::new();
        task.spawn_local(async move {
            tokio::time::sleep(HOLD_VIEW).await;
            drop(view);
        });
        (cursor, ViewGuard { _task: task })
    }

    /// Visits versions until `visit` declines one.
    pub(crate) fn advance(&self, mut visit: impl FnMut(VersionRef<'_>) -> ControlFlow<()>) -> Result<Next, Error> {
        let mut query = self.query.clone();
        let view = self.view.upgrade().unwrap_or_else(|| {
            query.revision = self.revision;
            self.published.load_full()
        });
        mvcc::read_past(&self.published, &view, query.revision, |view| {
            let (mut keys, mut visited) = (0, self.visited);
            let next = mvcc::read_chunk_while(&view.view, view.position, &query, &mut |version| {
                visit(version)?;
                (keys, visited) = (keys + 1, visited + 1);
                ControlFlow::Continue(())
            })?;
            let Some(next) = next else { return Ok(Next::Done(Summary { count: visited, more: false })) };
            query.range = query.range.at_or_above(next);
            if query.limit > 0 && keys == query.limit {
                let rest = mvcc::range(&view.view, view.position, &Query { count_only: true, ..query }, &mut |_| {})?;
                return Ok(Next::Done(Summary { count: visited + rest.count, more: true }));
            }
            query.limit = query.limit.saturating_sub(keys);
            Ok(Next::More(Box::new(Self { query, visited, ..self.clone() })))
        })
    }

    /// Fills `chunk` with at most `max_keys` key-values. Fails if there is no memory even for one.
    pub(crate) fn fill(&self, chunk: &mut RangeReply<'_>, max_keys: usize) -> Result<Next, BuildError> {
        match self
            .advance(|version| if chunk.keys() < max_keys { chunk.push(version) } else { ControlFlow::Break(()) })?
        {
            Next::More(_) if chunk.keys() == 0 => Err(chunk.exhausted().into()),
            next => Ok(next),
        }
    }
}
