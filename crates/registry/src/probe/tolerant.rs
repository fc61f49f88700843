//! Lets hyper read the responses of health endpoints that are shell scripts behind `nc` or xinetd.
//!
//! Such an endpoint responds without waiting for the request, and may omit the empty line after its headers.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct TolerantStream<S> {
    stream: S,
    has_begun_request: bool,
    /// Read after the end of the stream. If the head was complete, this is discarded with the body.
    head_terminator: &'static [u8],
}

impl<S> TolerantStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, has_begun_request: false, head_terminator: b"\r\n\r\n" }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TolerantStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // hyper reads once before it writes a queued request, and fails if it finds anything.
        if !self.has_begun_request {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let filled = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        // An endpoint that never reads the request ends with a reset, so an error counts as the end too.
        if buffer.filled().len() == filled && !self.head_terminator.is_empty() {
            return Pin::new(&mut self.head_terminator).poll_read(cx, buffer);
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TolerantStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.has_begun_request = true;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
