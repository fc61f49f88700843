//! Runs each snapshot transfer on its own thread, since it blocks on disk and on the peer. The logic is in
//! [`SnapshotEndpoint`].
//!
//! Outgoing transfers are bounded by the limit on open snapshots, and incoming ones by [`MAX_INCOMING`].

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::sync::Semaphore;

use super::{endpoint::SnapshotEndpoint, pipe::ReceiverEnd, sessions::Outgoing};
use crate::{
    peers::transport::Transport,
    runtime::{
        queue::{Queue, TakeResult},
        thread::{spawn, stop_process},
    },
};

/// Delay before reconnecting, about the time a follower needs to restart.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum incoming connections. A member receives only one snapshot at a time, but a reconnect or a newer leader adds
/// a second connection, and a third may overlap while those close.
const MAX_INCOMING: usize = 3;

/// Starts one dispatcher thread per direction. They exit when the queue closes and the transport is dropped,
/// respectively. While idle they hold only weak references, so a stopped member releases its store immediately.
pub(crate) fn start(
    endpoint: &Arc<SnapshotEndpoint>,
    outgoing: &Arc<Queue<Outgoing>>,
    transport: &Transport,
) -> io::Result<()> {
    start_sending(Arc::downgrade(endpoint), Arc::clone(outgoing), transport.clone())?;
    start_receiving(Arc::downgrade(endpoint), transport)
}

fn start_sending(
    endpoint: Weak<SnapshotEndpoint>,
    queue: Arc<Queue<Outgoing>>,
    transport: Transport,
) -> io::Result<()> {
    spawn("archives-out", move || {
        let mut queued = Vec::new();
        // Without a timeout, this returns no items only at shutdown.
        while queue.take(&mut queued, None) == TakeResult::Some {
            for outgoing in queued.drain(..) {
                let endpoint = Weak::clone(&endpoint);
                let transport = transport.clone();
                let sender_thread = spawn("archive-out", move || {
                    if let Some(endpoint) = endpoint.upgrade() {
                        send_snapshot(&endpoint, outgoing, &transport);
                    }
                });
                if let Err(error) = sender_thread {
                    tracing::error!(target: "conclave", %error, "cannot start the snapshot sender thread; the transfer will time out");
                }
            }
        }
    })?;
    Ok(())
}

fn start_receiving(endpoint: Weak<SnapshotEndpoint>, transport: &Transport) -> io::Result<()> {
    // A pipe is one snapshot connection. `None` means that another caller already receives the incoming pipes.
    let Some(mut incoming) = transport.accepted_pipes() else { return Ok(()) };
    let slots = Arc::new(Semaphore::new(MAX_INCOMING));
    spawn("archives-in", move || {
        while let Some(pipe) = incoming.blocking_recv() {
            let Some(endpoint) = endpoint.upgrade() else { continue };
            // Drop excess connections; the sender retries.
            let Some(job) = with_slot(&slots, move || receive_snapshot(&endpoint, pipe)) else { continue };
            if let Err(error) = spawn("archive-in", job) {
                tracing::error!(target: "conclave", %error, "cannot start the snapshot receiver thread");
            }
        }
    })?;
    Ok(())
}

/// Makes `job` hold a slot until it ends or is dropped. Returns `None` if no slot is free.
fn with_slot<F: FnOnce()>(slots: &Arc<Semaphore>, job: F) -> Option<impl FnOnce() + use<F>> {
    let slot = Arc::clone(slots).try_acquire_owned().ok()?;
    Some(move || {
        job();
        drop(slot);
    })
}

/// Reconnects until the transfer is over or the snapshot is closed. `endpoint.send` returns false if the connection
/// broke before the transfer was over.
fn send_snapshot(endpoint: &SnapshotEndpoint, mut outgoing: Outgoing, transport: &Transport) {
    while endpoint.is_open(&outgoing) {
        if let Some(mut pipe) = transport.open_pipe(outgoing.to)
            && endpoint.send(&mut outgoing, &mut pipe)
        {
            return;
        }
        std::thread::park_timeout(RECONNECT_DELAY);
    }
}

fn receive_snapshot(endpoint: &SnapshotEndpoint, mut pipe: ReceiverEnd) {
    if let Err(failed) = endpoint.receive(&mut pipe) {
        stop_process(failed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_cannot_start_frees_its_slot() {
        let slots = Arc::new(Semaphore::new(1));
        let job = with_slot(&slots, || {}).expect("a free slot");
        assert!(with_slot(&slots, || {}).is_none());
        let spawned = std::thread::Builder::new().stack_size(usize::MAX / 4).spawn(job);
        assert!(spawned.is_err(), "the stack exceeds the address space");
        with_slot(&slots, || assert_eq!(slots.available_permits(), 0)).expect("the slot is free again")();
        assert_eq!(slots.available_permits(), 1);
    }
}
