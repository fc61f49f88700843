//! Lets the `h2` crate serve gRPC clients whose `:authority` is not a URI authority, which it has no option to accept.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{
    frame::{HEAD_BYTES, Head, MAX_PAYLOAD, PREFACE, flag, kind},
    hpack::mask_authority,
};

/// The server's end of an HTTP/2 connection, with invalid `:authority` values *masked*: replaced by as many dashes. All
/// other bytes pass unchanged.
pub struct AnyAuthority<S> {
    stream: S,
    /// Received and not yet delivered: at most one frame and one read.
    input: BytesMut,
    /// The remaining bytes of the preface or of the current frame, which can be delivered as they are. They may not all
    /// have arrived yet. At 0, `input` starts with a frame that has not been inspected.
    deliverable_bytes: usize,
}

impl<S> AnyAuthority<S> {
    /// `stream` must be positioned before the client preface.
    pub fn new(stream: S) -> Self {
        Self { stream, input: BytesMut::new(), deliverable_bytes: PREFACE.len() }
    }

    /// Inspects the next frame and returns its final length, or `None` if more bytes are needed.
    fn inspect(&mut self) -> Option<usize> {
        let mut head = Head::read(&self.input)?;
        if head.kind == kind::HEADERS && head.length <= MAX_PAYLOAD {
            let (payload, following) = self.input[HEAD_BYTES..].split_at_checked(head.length)?;
            // The header block follows the optional padding length and priority fields.
            let start = usize::from(head.has(flag::PADDED)) + 5 * usize::from(head.has(flag::PRIORITY));
            if let Some(block) = payload.get(start..).and_then(mask_authority) {
                head.length = start + block.len();
                self.input = [&head.bytes()[..], &payload[..start], &block, following].concat()[..].into();
            }
        }
        Some(HEAD_BYTES + head.length)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    /// Delivers the inspected bytes of `input`, frame by frame. Reads from `stream` only if there are none.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = out.filled().len();
        loop {
            if self.deliverable_bytes == 0 {
                self.deliverable_bytes = self.inspect().unwrap_or(0);
            }
            let length = self.deliverable_bytes.min(self.input.len()).min(out.remaining());
            if length > 0 {
                out.put_slice(&self.input.split_to(length));
                self.deliverable_bytes -= length;
                continue;
            }
            if out.filled().len() > filled {
                return Poll::Ready(Ok(()));
            }

            // Borrow the free part of `out` for the read, and move the bytes to `input` for inspection.
            ready!(Pin::new(&mut self.stream).poll_read(cx, out))?;
            if out.filled().len() == filled {
                return Poll::Ready(Ok(()));
            }
            self.input.extend_from_slice(&out.filled()[filled..]);
            out.set_filled(filled);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
