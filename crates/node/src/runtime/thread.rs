//! Spawns the node's named threads. A panic in any of them stops the process.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread::{Builder, JoinHandle},
};

use conclave_storage::failure::{Failure, broken};

/// Stops the process because continuing would be unsafe.
pub(crate) fn stop_process(reason: impl Into<Failure>) -> ! {
    reason.into().stop()
}

/// Nice value of background threads. They get a tenth of a core that they share with a foreground thread (see
/// sched(7)).
const BACKGROUND_NICE: i32 = 10;

/// Spawns a thread that stops the process if it panics, because the other threads would wait for it forever. Release
/// builds abort on panic before this applies.
pub fn spawn<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    Builder::new().name(name.to_owned()).spawn(move || run_as(name, run))
}

/// Runs work of the named thread on the calling thread. A panic stops the process.
pub(crate) fn run_as<R>(name: &'static str, run: impl FnOnce() -> R) -> R {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| stop_process(broken(format!("the thread {name} panicked"))))
}

/// Like [`spawn`], but at background priority.
pub(crate) fn spawn_background<R: Send + 'static>(
    name: &'static str,
    run: impl FnOnce() -> R + Send + 'static,
) -> std::io::Result<JoinHandle<R>> {
    spawn(name, move || {
        lower_priority();
        run()
    })
}

/// Lowers the calling thread to background priority. On Linux, priority is per thread (setpriority(2), "C
/// library/kernel differences").
pub fn lower_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, BACKGROUND_NICE) {
        tracing::debug!(target: "conclave", %error, "cannot change thread priority");
    }
}
