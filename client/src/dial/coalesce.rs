//! Sends the frames of a small request in one write.
//!
//! hyper flushes a request's headers before another task hands it the body. Each write costs both ends a system call
//! and a wake-up, so a flush first gives a turn to the other tasks that are ready.

use std::{
    io::{self, IoSlice},
    mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

const BUFFER_BYTES: usize = 16 << 10;
/// One turn brings the body, and another the end of the stream. With more, continuous output would postpone its own start.
const MAX_YIELDS: u8 = 2;

pub(super) struct CoalescingSocket<S> {
    socket: BufWriter<S>,
    /// Bytes were written since the last call to flush.
    has_new_bytes: bool,
    /// The turns that the current flush has given away.
    yields: u8,
}

impl<S: AsyncWrite> CoalescingSocket<S> {
    pub(super) fn new(socket: S) -> Self {
        Self { socket: BufWriter::with_capacity(BUFFER_BYTES, socket), has_new_bytes: false, yields: 0 }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.has_new_bytes = outcome.is_ready() && !self.socket.buffer().is_empty();
        outcome
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if mem::take(&mut self.has_new_bytes) && self.yields < MAX_YIELDS {
            self.yields += 1;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let outcome = ready!(Pin::new(&mut self.socket).poll_flush(cx));
        self.yields = 0;
        Poll::Ready(outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_flush_includes_what_is_written_in_the_next_turn() -> io::Result<()> {
        let mut socket = CoalescingSocket::new(Vec::new());
        socket.write_all(b"headers ").await?;
        assert!(Pin::new(&mut socket).poll_flush(&mut Context::from_waker(Waker::noop())).is_pending());
        socket.write_all(b"body").await?;
        assert_eq!(socket.socket.get_ref(), b"");

        socket.flush().await?;
        assert_eq!(socket.socket.get_ref(), b"headers body");
        Ok(())
    }

    #[tokio::test]
    async fn continuous_output_waits_for_at_most_two_turns() -> io::Result<()> {
        let mut socket = CoalescingSocket::new(Vec::new());
        for written in 1..=100 {
            socket.write_all(b"x").await?;
            let _ = Pin::new(&mut socket).poll_flush(&mut Context::from_waker(Waker::noop()));
            assert!(written - socket.socket.get_ref().len() <= 2);
        }
        Ok(())
    }
}
