//! Records what moves on a socket, which tonic does not reveal.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::Instant,
};

use super::{Socket, greeting};
use crate::locked;

/// A full socket takes up to 64 KiB at a time, which lasts two seconds at 256 kbit/s.
const MAX_UPLOAD_GAP: Duration = Duration::from_secs(3);

/// Receives an error if the server's first frame refuses the connection, as that of a starting member does.
pub(crate) type Greeting = oneshot::Receiver<Result<(), String>>;

pub(crate) struct Activity {
    last_read: Mutex<Instant>,
    /// When the socket last took bytes after it had been full, which shows that the other end receives them.
    last_drained: Mutex<Option<Instant>>,
    is_member: OnceLock<bool>,
    greeting: Mutex<Option<oneshot::Sender<Result<(), String>>>>,
}

impl Activity {
    pub(crate) fn new() -> (Arc<Self>, Greeting) {
        let (sender, greeting) = oneshot::channel();
        let activity = Self {
            last_read: Mutex::new(Instant::now()),
            last_drained: Mutex::default(),
            is_member: OnceLock::new(),
            greeting: Mutex::new(Some(sender)),
        };
        (Arc::new(activity), greeting)
    }

    /// Returns whether the server has greeted as a member does.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member.get() == Some(&true)
    }

    /// Returns whether a large request is making progress.
    pub(crate) fn is_uploading(&self) -> bool {
        locked(&self.last_drained).is_some_and(|time| time.elapsed() < MAX_UPLOAD_GAP)
    }

    /// Returns how long nothing has arrived.
    pub(crate) fn silence(&self) -> Duration {
        locked(&self.last_read).elapsed()
    }

    fn record(&self, bytes: &[u8]) {
        if !bytes.is_empty() {
            *locked(&self.last_read) = Instant::now();
            self.is_member.get_or_init(|| greeting::is_from_member(bytes));
        }

        if let Some(sender) = locked(&self.greeting).take() {
            let _ = sender.send(greeting::check(bytes));
        }
    }
}

pub(super) struct RecordingSocket {
    pub(super) socket: Box<dyn Socket>,
    pub(super) activity: Arc<Activity>,
    pub(super) was_full: bool,
}

impl RecordingSocket {
    fn record_write(&mut self, outcome: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.was_full && matches!(outcome, Poll::Ready(Ok(_))) {
            *locked(&self.activity.last_drained) = Some(Instant::now());
        }
        self.was_full = outcome.is_pending();
        outcome
    }
}

impl Drop for RecordingSocket {
    fn drop(&mut self) {
        // Ends the wait for a greeting if a write failed first.
        self.activity.record(&[]);
    }
}

impl AsyncRead for RecordingSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let outcome = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        self.activity.record(&buffer.filled()[start..]);
        Poll::Ready(outcome)
    }
}

impl AsyncWrite for RecordingSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.record_write(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.record_write(outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
