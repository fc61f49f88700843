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

enum Saved<S> {
    /// `None` before the first slice.
    Paused(Option<S>),
    /// A slice ran out of memory, and its state was dropped.
    Lost,
}

/// Calls `step` with the state of its previous call until it is done. Given `None`, it must start from the beginning.
///
/// Reads that take turns all hold their partial results at once, and could each fail just before their end. So a read
/// keeps its thread while memory is short, or once it has had to start again.
pub(super) async fn run<S: Send + 'static, T: Send + 'static>(
    api: &Api,
    started: Option<S>,
    step: impl Fn(&Budget, Option<S>) -> Result<Slice<S, T>, BuildError> + Send + Sync + 'static,
) -> Result<T, Status> {
    let saved = Mutex::new(Saved::Paused(started));
    let turn = Arc::new(move |memory: &Budget| -> Result<Option<T>, BuildError> {
        let mut saved = lock(&saved);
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
        let turn = Arc::clone(&turn);
        if let Some(result) = api.build(0, move |memory| turn(memory)).await? {
            return Ok(result);
        }
    }
}

fn can_spare(memory: &Budget, held_bytes: usize) -> bool {
    held_bytes <= SMALL_BYTES || memory.used_in(Pool::Replies) <= memory.largest(Pool::Replies) / 2
}
