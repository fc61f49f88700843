//! Node's threads: named, and none of them may die alone.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, PoisonError},
    thread::{Builder, JoinHandle, scope},
};

use crate::{failure::Failure, state};

/// Exit code of a member that met something it cannot go on from in its own state: `EX_SOFTWARE` of `sysexits.h`.
pub const EXIT_STATE: i32 = 70;

/// Stops the process: a member that went on might do harm.
pub(super) fn stop_process(why: impl Into<Failure>) -> ! {
    why.into().stop()
}

/// This program met something that it cannot go on from.
pub(super) fn broken(text: String) -> Failure {
    Failure { code: EXIT_STATE, cause: "state-broken", text }
}

impl From<state::Stop> for Failure {
    fn from(stop: state::Stop) -> Self {
        broken(stop.to_string())
    }
}

/// How much a thread that nobody waits for gives way: of a core that it shares with one that clients wait for it gets a
/// tenth (sched(7), weights of nice values).
const GIVES_WAY: i32 = 10;

/// Starts a thread that takes the process down if it panics: with one thread gone the others would wait for ever.
/// (A release build aborts on a panic before this is reached.)
pub fn spawn<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    Builder::new().name(name.to_owned()).spawn(move || in_place_of(name, run))
}

/// Does work of the thread of this name, wherever it is called: if it panics, the process stops.
pub(super) fn in_place_of<R>(name: &'static str, run: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| stop_process(broken(format!("the thread {name} panicked"))))
}

/// Who panics with a lock held takes the process down, so one that is poisoned is never used for long.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// As [`spawn`], for work that gives way to what clients wait for.
pub(super) fn spawn_behind<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    spawn(name, move || {
        give_way();
        run()
    })
}

/// Does work that gives way, while the caller waits: a thread that gave way itself would not get its priority back.
pub(super) fn behind<R: Send>(name: &'static str, run: impl FnOnce() -> R + Send) -> R {
    let run = || {
        give_way();
        run()
    };
    scope(|scope| match Builder::new().name(name.to_owned()).spawn_scoped(scope, run).map(|thread| thread.join()) {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => stop_process(broken(format!("the thread {name} panicked"))),
        Err(error) => stop_process(broken(format!("cannot start the thread {name}: {error}"))),
    })
}

/// From now on the calling thread gives way to what clients wait for. On Linux a priority is a thread's own (setpriority(2),
/// "C library/kernel differences").
pub fn give_way() {
    if let Err(error) = rustix::process::setpriority_process(None, GIVES_WAY) {
        tracing::debug!(target: "conclave", %error, "a thread keeps its priority");
    }
}
