//! Runs a long read on the reader pool in slices, so that other reads get their turn in between.
//!
//! A *turn* is one job on the pool. Three nested loops drive a read, from the outside in:
//!
//! 1. The loop at the end of [`run`] queues a new turn after each pause, until the read is done.
//! 2. [`Api::build_on_reader_pool`] retries a turn that ran out of memory or found the pool's queue full.
//! 3. The loop in a turn runs slices until the read is done or may give up its thread.

use std::sync::{Arc, Mutex};

use conclave_state::{
    memory::{Budget, Pool},
    mvcc::Effort,
};
use conclave_storage::sync::lock;

use crate::{
    Api,
    pipeline::status::Status,
    policy::budget::{BuildError, UNKNOWN_REPLY_BYTES},
};

/// The work of one slice: a few milliseconds.
pub(super) const SLICE: Effort = Effort::new(4096);

/// A read that holds no more than this may always pause.
const SMALL_BYTES: usize = 64 << 10;

/// The outcome of one slice.
pub(super) enum Slice<S, T> {
    /// Work remains, and the partial result in `state` takes `held_bytes`. The next slice may run in the same turn.
    Paused {
        state: S,
        held_bytes: usize,
    },
    Done(T),
}

/// The outcome of one turn.
enum Turn<T> {
    Paused,
    Done(T),
}

/// The state of a read between its turns.
enum Saved<S> {
    /// The next turn continues from this state, which is `None` before the first slice.
    Resumable(Option<S>),
    /// A slice ran out of memory, and its state was dropped. The next turn starts the read again, and never pauses.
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
    let saved = Mutex::new(Saved::Resumable(started));
    let turn = Arc::new(move |memory: &Budget| -> Result<Turn<T>, BuildError> {
        let mut saved = lock(&saved);
        // `step` consumes the state. Store `Lost` first, so that a retry finds it if `step` fails.
        let (mut previous, may_pause) = match std::mem::replace(&mut *saved, Saved::Lost) {
            Saved::Resumable(state) => (state, true),
            Saved::Lost => (None, false),
        };
        loop {
            match step(memory, previous)? {
                Slice::Done(result) => return Ok(Turn::Done(result)),
                Slice::Paused { state, held_bytes } if may_pause && can_spare(memory, held_bytes) => {
                    *saved = Saved::Resumable(Some(state));
                    return Ok(Turn::Paused);
                }
                Slice::Paused { state, .. } => previous = Some(state),
            }
        }
    });

    loop {
        let turn = Arc::clone(&turn);
        if let Turn::Done(result) = api.build_on_reader_pool(UNKNOWN_REPLY_BYTES, move |memory| turn(memory)).await? {
            return Ok(result);
        }
    }
}

/// Returns whether a read may keep `held_bytes` during a pause. A large read may do so only while at most half of the
/// memory for responses is in use. `largest` is the limit of that memory, without the reserve for small responses.
fn can_spare(memory: &Budget, held_bytes: usize) -> bool {
    held_bytes <= SMALL_BYTES || memory.used_in(Pool::Replies) <= memory.largest(Pool::Replies) / 2
}
