//! Spawns the node's named threads. A panic in any of them stops the process.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, PoisonError},
    thread::{Builder, JoinHandle},
};

use crate::{failure::Failure, state};

/// Exit code for an unrecoverable error in the member's state (`EX_SOFTWARE` in `sysexits.h`).
pub const EXIT_STATE: i32 = 70;

/// Stops the process because continuing would be unsafe.
pub(super) fn stop_process(why: impl Into<Failure>) -> ! {
    why.into().stop()
}

/// Builds the failure for an unrecoverable internal error.
pub(super) fn broken(text: String) -> Failure {
    Failure { code: EXIT_STATE, cause: "state-broken", text }
}

impl From<state::Stop> for Failure {
    fn from(stop: state::Stop) -> Self {
        broken(stop.to_string())
    }
}

/// Nice value of background threads. They get a tenth of a core that they share with a foreground thread (see
/// sched(7)).
const GIVES_WAY: i32 = 10;

/// Spawns a thread that stops the process if it panics, because the other threads would wait for it forever. Release
/// builds abort on panic before this applies.
pub fn spawn<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    Builder::new().name(name.to_owned()).spawn(move || in_place_of(name, run))
}

/// Runs work of the named thread on the calling thread. A panic stops the process.
pub(super) fn in_place_of<R>(name: &'static str, run: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| stop_process(broken(format!("the thread {name} panicked"))))
}

/// Locks the mutex, ignoring poisoning: a panic stops the process anyway.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Like [`spawn`], but at background priority.
pub(super) fn spawn_behind<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    spawn(name, move || {
        give_way();
        run()
    })
}

/// Lowers the calling thread to background priority. On Linux, priority is per thread (setpriority(2), "C
/// library/kernel differences").
pub fn give_way() {
    if let Err(error) = rustix::process::setpriority_process(None, GIVES_WAY) {
        tracing::debug!(target: "conclave", %error, "cannot change thread priority");
    }
}
