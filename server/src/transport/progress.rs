//! Reports a client's progress through a response, so that a slow reader is not taken for a stalled one.
//!
//! When memory is short, a member closes connections that hold much of it and transfer nothing. It learns of transfers
//! from the connection's [`Backlog`]. A large body that is handed to the HTTP server in one frame would show no
//! progress while the client reads it. [`Body::record_reads_in`] therefore hands it over in slices, and records each.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use conclave_state::memory::Backlog;
use http_body::{Body as _, Frame, SizeHint};

use super::Body;

/// The transport asks for another slice when the client has made room for it.
const SLICE_BYTES: usize = 16 << 10;

struct Sliced {
    body: Body,
    /// The rest of the body's last frame.
    rest: Bytes,
    backlog: Backlog,
}

impl Body {
    /// Records in `backlog` how much of the body the client has taken.
    pub(crate) fn record_reads_in(self, backlog: Backlog) -> Self {
        if self.size_hint().exact().is_some_and(|bytes| bytes <= SLICE_BYTES as u64) {
            return self;
        }
        Self::other(Sliced { body: self, rest: Bytes::new(), backlog })
    }
}

impl http_body::Body for Sliced {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.rest.is_empty() {
            let Some(Ok(frame)) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else { return Poll::Ready(None) };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }

        let slice = if self.rest.len() > SLICE_BYTES {
            self.rest.split_to(SLICE_BYTES)
        } else {
            std::mem::take(&mut self.rest)
        };
        self.backlog.record_transfer(slice.len());
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.body.size_hint().exact();
        unread.map_or_else(SizeHint::default, |bytes| SizeHint::with_exact(bytes + self.rest.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn each_slice_of_a_long_response_counts_as_progress() {
        let backlog = Backlog::default();
        let mut body = Body::full(vec![0; 2 * SLICE_BYTES + 1]).record_reads_in(backlog.clone());
        assert_eq!(body.size_hint().exact(), Some(2 * SLICE_BYTES as u64 + 1));

        for bytes in [SLICE_BYTES, SLICE_BYTES, 1] {
            assert!(!body.is_end_stream());
            assert!(Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())).is_ready());
            assert_eq!(backlog.take_transferred(), bytes);
        }
        assert!(body.is_end_stream());
    }
}
