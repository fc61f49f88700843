//! Records what arrives on a socket, which tonic does not reveal.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::Instant,
};

use super::Socket;
use crate::locked;

/// The layout of an HTTP/2 GOAWAY frame (RFC 9113, sections 4.1 and 6.8).
const FRAME_TYPE_OFFSET: usize = 3;
const GOAWAY: u8 = 7;
const DEBUG_DATA_OFFSET: usize = 17;

/// Receives an error if the server's first frame refuses the connection, as that of a starting member does.
pub(crate) type Greeting = oneshot::Receiver<Result<(), String>>;

pub(crate) struct Activity {
    last_read: Mutex<Instant>,
    greeting: Mutex<Option<oneshot::Sender<Result<(), String>>>>,
}

impl Activity {
    pub(crate) fn new() -> (Arc<Self>, Greeting) {
        let (sender, greeting) = oneshot::channel();
        (Arc::new(Self { last_read: Mutex::new(Instant::now()), greeting: Mutex::new(Some(sender)) }), greeting)
    }

    /// Returns how long nothing has arrived.
    pub(crate) fn silence(&self) -> Duration {
        locked(&self.last_read).elapsed()
    }

    fn record(&self, bytes: &[u8]) {
        if !bytes.is_empty() {
            *locked(&self.last_read) = Instant::now();
        }

        let Some(greeting) = locked(&self.greeting).take() else { return };
        let _ = greeting.send(match (bytes.get(FRAME_TYPE_OFFSET), bytes.get(DEBUG_DATA_OFFSET..)) {
            (Some(&GOAWAY), Some(reason @ [_, ..])) => Err(String::from_utf8_lossy(reason).into_owned()),
            (Some(&GOAWAY), _) => Err("the server does not accept requests".to_owned()),
            // The first request reports any other failure, with its cause.
            _ => Ok(()),
        });
    }
}

pub(super) struct RecordingSocket {
    pub(super) socket: Box<dyn Socket>,
    pub(super) activity: Arc<Activity>,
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
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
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
