//! Fuzzes gRPC framing, each method's request, and request headers.

use std::{
    collections::VecDeque,
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use conclave_api::{Method, Shape};
use http_body::Frame;

use super::{Body, Messages};

const MAX_BYTES: usize = 16 << 10;

/// A body that arrives in chunks.
pub(super) struct Chunks(pub(super) VecDeque<Bytes>);

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }
}

/// The first byte selects the method, the second the chunk size, and the rest is the body.
pub(crate) fn requests(input: &[u8]) {
    let Some(([method, chunk], body)) = input.split_first_chunk() else { return };
    let Some(method) = Method::ALL.get(usize::from(*method)) else { return conclave_api::fuzzing::headers(body) };
    let (messages, end) = read(body, body.len().max(1));
    assert_eq!(read(body, 1 + usize::from(*chunk)), (messages.clone(), end));
    messages.into_iter().for_each(|message| conclave_api::fuzzing::request(*method, message));
}

/// Returns the messages and any error that followed them.
fn read(body: &[u8], chunk_size: usize) -> (Vec<Bytes>, Option<String>) {
    let chunks = Chunks(body.chunks(chunk_size).map(Bytes::copy_from_slice).collect());
    let mut messages = Messages::new(Body::other(chunks), MAX_BYTES, None, Shape::BidiStream);
    let mut read = Vec::new();
    loop {
        match messages.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(Some(message))) => read.push(message),
            Poll::Ready(Ok(None)) => return (read, None),
            Poll::Ready(Err(status)) => return (read, Some(status.text.into_owned())),
            Poll::Pending => unreachable!("all of the body is there"),
        }
    }
}
