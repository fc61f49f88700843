//! Runs each snapshot transfer on its own thread, since it blocks on disk and on the peer. The logic is in
//! [`ArchiveDoor`].
//!
//! Outgoing transfers are bounded by the limit on open snapshots, and incoming ones by [`MAX_INCOMING`].

use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    archives::{ArchiveDoor, Outgoing},
    pipe::Taking,
    queue::Queue,
    thread::{spawn, spawn_behind, stop_process},
    transport::Transport,
};

/// Delay before reconnecting, about the time a follower needs to restart.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum incoming connections. There is one staging slot, but a reconnect or a newer leader adds a second connection,
/// and a third may overlap while those close.
const MAX_INCOMING: usize = 3;

/// Starts one dispatcher thread per direction. They exit when the queue closes and the transport is dropped,
/// respectively. While idle they hold only weak references, so a stopped member releases its store immediately.
pub(super) fn start(door: &Arc<ArchiveDoor>, outgoing: &Arc<Queue<Outgoing>>, transport: &Transport) -> io::Result<()> {
    let (out_door, queue, out) = (Arc::downgrade(door), Arc::clone(outgoing), transport.clone());
    spawn("archives-out", move || {
        let mut all = Vec::new();
        // Without a timeout, this returns no items only at shutdown.
        while queue.take(&mut all, None) == super::queue::Taken::Some {
            for outgoing in all.drain(..) {
                let (door, transport) = (Weak::clone(&out_door), out.clone());
                let carried = spawn_behind("archive-out", move || {
                    if let Some(door) = door.upgrade() {
                        carry_out(&door, outgoing, &transport);
                    }
                });
                if let Err(error) = carried {
                    tracing::error!(target: "conclave", %error, "cannot start the snapshot sender thread; the transfer will time out");
                }
            }
        }
    })?;
    let Some(mut incoming) = transport.accepted_pipes() else { return Ok(()) };
    let (door, running) = (Arc::downgrade(door), Arc::new(AtomicUsize::new(0)));
    spawn("archives-in", move || {
        while let Some(pipe) = incoming.blocking_recv() {
            // Drop excess connections; the sender retries.
            let Some(door) = door.upgrade().filter(|_| running.load(Relaxed) < MAX_INCOMING) else { continue };
            running.fetch_add(1, Relaxed);
            let running = Arc::clone(&running);
            let carried = spawn_behind("archive-in", move || {
                carry_in(&door, pipe);
                running.fetch_sub(1, Relaxed);
            });
            if let Err(error) = carried {
                tracing::error!(target: "conclave", %error, "cannot start the snapshot receiver thread");
            }
        }
    })?;
    Ok(())
}

fn carry_out(door: &ArchiveDoor, mut outgoing: Outgoing, transport: &Transport) {
    while door.is_open(&outgoing) {
        if let Some(mut pipe) = transport.open_pipe(outgoing.to)
            && door.give(&mut outgoing, &mut pipe)
        {
            return;
        }
        std::thread::park_timeout(PAUSE);
    }
}

fn carry_in(door: &ArchiveDoor, mut pipe: Taking) {
    if let Err(failed) = door.take(&mut pipe) {
        stop_process(failed);
    }
}
