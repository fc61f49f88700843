//! The thread that runs the connections, logins and heartbeats of all clients in a process.
//!
//! One blocking call can stop the timers and sockets of the application's runtime, even of a multi-threaded one. If
//! heartbeats ran there, the application would lose its locks while it still works under them.
//!
//! *Invariant*: a task on this thread never waits for a socket or an async mutex that the application's runtime drives.

use std::{future::pending, io, panic::resume_unwind, process, sync::Mutex, thread};

use tokio::{
    runtime::{Builder, Handle},
    task::JoinSet,
};
use tracing::Instrument;

use crate::{Client, locked};

/// The runtime, and the ID of the process that started it. A forked child does not inherit the thread.
static RUNTIME: Mutex<Option<(u32, Handle)>> = Mutex::new(None);

/// Returns the thread's runtime. The first call starts the thread, which runs until the process exits.
pub(crate) fn runtime() -> io::Result<Handle> {
    let mut started = locked(&RUNTIME);
    if let Some((_, handle)) = started.as_ref().filter(|(owner, _)| *owner == process::id()) {
        return Ok(handle.clone());
    }

    // The thread builds the runtime, because dropping one here after a failure would panic.
    let (report, built) = std::sync::mpsc::sync_channel(1);
    thread::Builder::new().name("conclave-client".to_owned()).spawn(move || {
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = report.send(Ok(runtime.handle().clone()));
                runtime.block_on(pending::<()>());
            }
            Err(error) => drop(report.send(Err(error))),
        }
    })?;
    let handle = built.recv().map_err(io::Error::other)??;

    *started = Some((process::id(), handle.clone()));
    Ok(handle)
}

impl Client {
    pub(crate) fn background(&self) -> &Handle {
        &self.shared.background
    }

    /// Runs `work` on the background thread. Dropping the returned future cancels it.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = T> {
        let mut task = JoinSet::new();
        task.spawn_on(work.in_current_span(), self.background());
        async move {
            // The runtime never shuts down, so only a panic can fail the task.
            let ended = task.join_next().await.expect("the set has one task");
            ended.unwrap_or_else(|error| resume_unwind(error.into_panic()))
        }
    }
}
