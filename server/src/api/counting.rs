//! Counts the messages and durations of calls for `/metrics`.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};

use super::{Method, Shape};
use crate::metrics::Calls;

pub(super) fn record_start(calls: &Calls, method: Method, headers: &HeaderMap) {
    let version = match headers.get("client-api-version").map(|value| value.as_bytes()) {
        Some([b'3', b'.', minor @ b'0'..=b'9']) => usize::from(minor - b'0') + 1,
        _ => 0,
    };
    calls.by_api_version[usize::from(method.shape() != Shape::Unary)][version].add(1);
}

pub(super) fn record_end(calls: &Calls, method: Method, succeeded: bool, took: Duration) {
    let counts = &calls.methods[method as usize];
    if method.shape() == Shape::Unary {
        counts.durations[usize::from(succeeded)].observe(took);
    }
    match method {
        Method::Range | Method::RangeStream => {
            calls.reads.add(succeeded.into());
            calls.ranges[usize::from(succeeded)].observe(took);
        }
        Method::Hash if succeeded => calls.hashes.observe(took),
        Method::HashKv if succeeded => calls.kv_hashes.observe(took),
        Method::Snapshot if succeeded => calls.snapshots.observe(took),
        _ => {}
    }
}

/// Finds the boundaries of gRPC messages in a stream that is cut anywhere.
#[derive(Default)]
pub(super) struct MessageScanner {
    /// How many of the five prefix bytes have passed.
    prefix_bytes: u8,
    /// The length as far as it has been read; after the prefix, the bytes that remain.
    length: u32,
}

impl MessageScanner {
    /// Returns how many messages end in `chunk`.
    pub(super) fn count(&mut self, mut chunk: &[u8]) -> u64 {
        let mut messages = 0;
        loop {
            while self.prefix_bytes < 5 {
                let Some(byte) = chunk.split_off_first() else { return messages };
                // The first byte, the compression flag, is shifted out again.
                self.length = self.length << 8 | u32::from(*byte);
                self.prefix_bytes += 1;
            }
            let Some(rest) = chunk.get(self.length as usize..) else {
                self.length -= chunk.len() as u32;
                return messages;
            };
            (chunk, self.prefix_bytes, messages) = (rest, 0, messages + 1);
        }
    }
}

/// A request body. If the call is a stream, its messages and bytes are counted as they arrive.
pub(super) struct CountedBody<B> {
    body: B,
    stream: Option<(Arc<Calls>, Method, MessageScanner)>,
}

impl<B> CountedBody<B> {
    pub(super) fn new(body: B, calls: &Arc<Calls>, method: Method) -> Self {
        let stream = (method.shape() != Shape::Unary).then(|| (Arc::clone(calls), method, MessageScanner::default()));
        Self { body, stream }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let (Some((calls, method, scanner)), Some(Ok(frame))) = (&mut self.stream, &frame)
            && let Some(chunk) = frame.data_ref()
        {
            calls.received(chunk.len());
            calls.methods[*method as usize].messages_received.add(scanner.count(chunk));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn messages_are_counted_wherever_the_stream_is_cut() {
        let stream = b"\0\0\0\0\x03abc\0\0\0\0\0\x01\0\0\0\x01x\0\0\0\x01\0partial";
        for size in 1..=stream.len() {
            let mut scanner = super::MessageScanner::default();
            assert_eq!(stream.chunks(size).map(|chunk| scanner.count(chunk)).sum::<u64>(), 3, "{size}");
        }
    }
}
