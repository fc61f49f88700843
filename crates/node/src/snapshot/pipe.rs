//! A bidirectional frame channel that represents one snapshot connection.
//!
//! `node` runs the transfer protocol synchronously on its own thread, because it uses the disk. `peer` only relays
//! frames, and drops its end when the connection fails. Chunks are numbered, so a new pipe resumes where the old one
//! ended.
//!
//! Each direction holds [`CAPACITY`] frames, more than a transfer has in flight. A full pipe therefore indicates a
//! protocol violation and is closed. Receives have a timeout, since a connection can outlive a hung thread.

use std::{
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::{Duration, Instant},
};

use conclave_state::snapshot::{ToReceiver, ToSender};
use conclave_storage::types::MemberId;
use tokio::sync::mpsc;

/// Capacity per direction. Exceeds the transfer window (`snapshot::WINDOW_CHUNKS` of 256 KiB) plus the first and last
/// frames.
const CAPACITY: usize = 16;
/// Maximum pipes waiting to be connected or accepted. There is at most one transfer per follower.
pub(crate) const WAITING_PIPES: usize = 16;

/// One end of a pipe. Sends and receives fail once the other end is dropped.
#[derive(Debug)]
pub struct Pipe<Out, In> {
    member: MemberId,
    outgoing: mpsc::Sender<Out>,
    incoming: mpsc::Receiver<In>,
}

/// The snapshot sender's end. On the receiving member, `peer` holds it on behalf of the remote member.
pub type SenderEnd = Pipe<ToReceiver, ToSender>;
/// The snapshot receiver's end. On the sending member, `peer` holds it on behalf of the remote member.
pub type ReceiverEnd = Pipe<ToSender, ToReceiver>;

/// Both ends of a connection with a member.
#[must_use]
pub fn pipe(member: MemberId) -> (SenderEnd, ReceiverEnd) {
    let (frames_tx, frames_rx) = mpsc::channel(CAPACITY);
    let (responses_tx, responses_rx) = mpsc::channel(CAPACITY);
    let sender = Pipe { member, outgoing: frames_tx, incoming: responses_rx };
    let receiver = Pipe { member, outgoing: responses_tx, incoming: frames_rx };
    (sender, receiver)
}

impl<Out, In> Pipe<Out, In> {
    /// The member at the other end of the connection.
    #[must_use]
    pub fn member(&self) -> MemberId {
        self.member
    }

    /// Sends a frame. Returns `false` if the pipe is closed or full, and so unusable.
    #[must_use]
    pub fn send(&self, frame: Out) -> bool {
        self.outgoing.try_send(frame).is_ok()
    }

    /// Blocks for the next frame. Returns `None` on disconnection or timeout.
    pub fn receive(&mut self, timeout: Duration) -> Option<In> {
        let deadline = Instant::now() + timeout;
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            if let Poll::Ready(frame) = self.incoming.poll_recv(&mut Context::from_waker(&waker)) {
                return frame;
            }
            let remaining = deadline.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero())?;
            thread::park_timeout(remaining);
        }
    }

    /// Returns both channels, so that `peer` can wait on them together.
    pub fn split(&mut self) -> (&mpsc::Sender<Out>, &mut mpsc::Receiver<In>) {
        (&self.outgoing, &mut self.incoming)
    }
}

/// Wakes a thread that waits for a frame.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use conclave_state::snapshot::ToSender;

    #[test]
    fn pipe_operations_never_block_indefinitely() {
        let (mut sender, receiver) = pipe(MemberId(2));
        let started = Instant::now();
        assert_eq!(sender.receive(Duration::from_millis(20)), None, "nothing came");
        assert!(started.elapsed() >= Duration::from_millis(20));
        let sends = thread::spawn(move || {
            thread::park_timeout(Duration::from_millis(5));
            assert!(receiver.send(ToSender::Staged));
            receiver
        });
        let long = Duration::from_secs(60);
        assert_eq!(sender.receive(long), Some(ToSender::Staged));
        let receiver = sends.join().expect("its assert holds");
        for n in 0..CAPACITY as u64 {
            assert!(receiver.send(ToSender::Have(n)));
        }
        assert!(!receiver.send(ToSender::Staged), "full");
        drop(receiver);
        for n in 0..CAPACITY as u64 {
            assert_eq!(sender.receive(long), Some(ToSender::Have(n)));
        }
        assert_eq!(sender.receive(long), None, "the other end is gone");
    }
}
