//! Coalesces the output of one connection poll into one write.
//!
//! hyper writes each message over 256 bytes separately, and a socket write costs more than the rest of a get. Output is
//! therefore buffered during the poll and sent afterwards ([`BufferedConnection::send`]). This adds no latency, because the
//! thread does nothing else in between.

use std::{
    cell::RefCell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Buffer capacity. Beyond it, data is written immediately and the writer waits for the client.
const BUFFER_BYTES: usize = 64 * 1024;

/// Largest buffer kept between polls. Small, because there are many idle connections.
const RETAINED_BYTES: usize = 4 * 1024;

/// A buffered connection, shared by the protocol code and the loop that flushes it.
pub(super) struct BufferedConnection<S>(Rc<RefCell<WriteBuffer<S>>>);

struct WriteBuffer<S> {
    stream: S,
    waiting: Vec<u8>,
    /// Bytes of `waiting` already written.
    written: usize,
    /// The stream may still buffer written data, as TLS does.
    stream_needs_flush: bool,
    /// The protocol code has written since it last flushed.
    is_writing: bool,
    /// An error from `send`, reported by the next operation.
    failure: Option<io::Error>,
    has_input: Arc<AtomicBool>,
}

impl<S> Clone for BufferedConnection<S> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BufferedConnection<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(Rc::new(RefCell::new(WriteBuffer {
            stream,
            waiting: Vec::new(),
            written: 0,
            stream_needs_flush: false,
            is_writing: false,
            failure: None,
            has_input: Arc::default(),
        })))
    }

    /// Returns a flag that every completed read sets.
    pub(super) fn input_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.borrow().has_input)
    }

    /// Whether the protocol code has flushed since its last write.
    pub(super) fn is_flushed(&self) -> bool {
        !self.0.borrow().is_writing
    }

    /// Frees the buffer if all of it was sent.
    pub(super) fn release_buffer(&self) {
        let waiting = &mut self.0.borrow_mut().waiting;
        if waiting.is_empty() {
            *waiting = Vec::new();
        }
    }

    /// Sends the data buffered by the last poll. If the stream blocks, the task is woken when it is writable.
    pub(super) fn send(&self, cx: &mut Context<'_>) {
        let buffer = &mut *self.0.borrow_mut();
        if let Poll::Ready(Err(failure)) = buffer.poll_send(cx) {
            buffer.failure = Some(failure);
            // The next poll reports the error.
            cx.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn take_failure(&mut self) -> io::Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Writes all of `waiting` to the stream, without flushing the stream.
    fn poll_write_waiting(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.waiting.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.waiting[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
            self.stream_needs_flush = true;
        }
        self.waiting.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_waiting(cx))?;
        if self.stream_needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.stream_needs_flush = false;
            if self.waiting.capacity() > RETAINED_BYTES {
                self.waiting = Vec::new();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedConnection<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let connection = &mut *self.0.borrow_mut();
        connection.take_failure()?;
        ready!(Pin::new(&mut connection.stream).poll_read(cx, buffer))?;
        connection.has_input.store(true, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedConnection<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let buffer = &mut *self.0.borrow_mut();
        buffer.take_failure()?;
        buffer.is_writing = true;
        let length = slices.iter().map(|slice| slice.len()).sum();
        if buffer.waiting.len() + length > BUFFER_BYTES {
            ready!(buffer.poll_write_waiting(cx))?;
            // Data that would not fit even the empty buffer bypasses it.
            if length > BUFFER_BYTES {
                buffer.stream_needs_flush = true;
                return Pin::new(&mut buffer.stream).poll_write_vectored(cx, slices);
            }
        }
        slices.iter().for_each(|slice| buffer.waiting.extend_from_slice(slice));
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Notes the flush for `is_flushed` and reports errors, but sends nothing. `send` does that after the poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let buffer = &mut *self.0.borrow_mut();
        buffer.is_writing = false;
        Poll::Ready(buffer.take_failure())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let buffer = &mut *self.0.borrow_mut();
        ready!(buffer.poll_send(cx))?;
        Pin::new(&mut buffer.stream).poll_shutdown(cx)
    }
}
