//! Runs a long read on the reader pool in slices, so that other reads get their turn in between.

use std::sync::{Arc, Mutex};

use conclave_state::{
    memory::{Budget, Pool},
    mvcc::Effort,
};
use conclave_storage::sync::lock;

use crate::{Api, pipeline::status::Status, policy::budget::BuildError};

/// The work of one slice: a few milliseconds.
pub(super) const SLICE: Effort = Effort::new(4096);

/// A read that holds no more than this may always pause.
const SMALL_BYTES: usize = 64 << 10;

/// The outcome of one slice.
pub(super) enum Slice<S, T> {
    Paused { state: S, held_bytes: usize },
    Done(T),
}

/// The state of a read between its *turns*. A turn is one job on the pool, and runs one or more slices.
enum Saved<S> {
    /// `None` before the first slice.
    Paused(Option<S>),
    /// A slice ran out of memory, and its state was dropped.
    Lost,
}

/// Calls `step` with the state of its previous call until it is done. Given `None`, it must start from the beginning.
/// `started` is the state of a read that has already begun on the connection's thread.
///
/// A read normally gives up its thread after each slice. But paused reads keep their partial results, so together they
/// could exhaust the memory before any of them finishes. A read therefore continues without a pause while memory is
/// short, or if it has already run out of memory once.
pub(super) async fn run<S: Send + 'static, T: Send + 'static>(
    api: &Api,
    started: Option<S>,
    step: impl Fn(&Budget, Option<S>) -> Result<Slice<S, T>, BuildError> + Send + Sync + 'static,
) -> Result<T, Status> {
    let saved = Mutex::new(Saved::Paused(started));
    let turn = Arc::new(move |memory: &Budget| -> Result<Option<T>, BuildError> {
        let mut saved = lock(&saved);
        // `Lost` stays in place if `step` fails. After a lack of memory, `Api::build` waits and runs another turn.
        let (mut previous, may_pause) = match std::mem::replace(&mut *saved, Saved::Lost) {
            Saved::Paused(state) => (state, true),
            Saved::Lost => (None, false),
        };
        loop {
            match step(memory, previous)? {
                Slice::Done(result) => return Ok(Some(result)),
                Slice::Paused { state, held_bytes } if may_pause && can_spare(memory, held_bytes) => {
                    *saved = Saved::Paused(Some(state));
                    return Ok(None);
                }
                Slice::Paused { state, .. } => previous = Some(state),
            }
        }
    });

    loop {
        // A turn that returns `None` has paused, and the read queues for another.
        let turn = Arc::clone(&turn);
        if let Some(result) = api.build(0, move |memory| turn(memory)).await? {
            return Ok(result);
        }
    }
}

fn can_spare(memory: &Budget, held_bytes: usize) -> bool {
    held_bytes <= SMALL_BYTES || memory.used_in(Pool::Replies) <= memory.largest(Pool::Replies) / 2
}
