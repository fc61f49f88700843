//! Reads a JSON body incrementally, converting each complete value to a message.
//!
//! The JSON gateway creates one [`Requests`] per call. It buffers the body until [`Scan`] finds the end of a JSON
//! value, and returns that value as a gRPC message. For a bidirectional method, [`Stream`] turns all the values into
//! the body of the gRPC request.
//!
//! Buffered bytes are *charged*: reserved from the member's memory budget for clients. They also count in the
//! connection's *backlog*, which is used to close a client that holds memory and stops sending.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use conclave_api::{Api, Readers, RequestCharge, Status};
use conclave_state::{
    error::Code,
    memory::{Backlog, Budget},
};
use http::{Version, header::CONTENT_LENGTH, request::Parts};
use http_body::Frame;
use prost_reflect::MessageDescriptor;

use super::{json, offload};

/// The requests of one call.
///
/// A value is charged to the memory budget until it is converted.
pub(super) struct Requests<B> {
    body: B,
    ended: bool,
    /// Received bytes that are not yet consumed.
    buffer: BytesMut,
    /// Holds an offset into `buffer`. It resets itself when it finds the end of a value, so that value must be removed
    /// from `buffer` before the next scan.
    scan: Scan,
    charge: RequestCharge,
    memory: Budget,
    backlog: Backlog,
    /// Maximum size of a value in bytes.
    max_bytes: usize,
    message_type: MessageDescriptor,
    readers: Arc<Readers>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin> Requests<B> {
    pub(super) fn new(
        body: B,
        max_bytes: usize,
        memory: Budget,
        backlog: Backlog,
        message_type: MessageDescriptor,
        readers: Arc<Readers>,
    ) -> Self {
        let charge = RequestCharge::new(&memory, &backlog);
        Self {
            body,
            ended: false,
            buffer: BytesMut::new(),
            scan: Scan::default(),
            charge,
            memory,
            backlog,
            max_bytes,
            message_type,
            readers,
        }
    }

    /// Waits until `Content-Length` bytes, but at most `max_bytes`, can be charged. For a body that is a single value.
    pub(super) async fn reserve(&mut self, api: &Api, parts: &Parts) -> Result<(), Status> {
        let length = parts.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        let bytes = length.unwrap_or(0).min(self.max_bytes);
        if parts.version < Version::HTTP_2 {
            self.charge.reserve(api, bytes).await
        } else {
            // Over HTTP/2, the body keeps arriving during the wait, until its flow control window is full.
            self.charge.reserve_in_window(api, bytes).await
        }
    }

    /// Returns the next framed message, or `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let value = self.read_value().await?;
        // Keep this value's charge until it is converted, and start an empty one for the next value. `complete` takes
        // the value out of the backlog, since it no longer waits for the client.
        let _charge = std::mem::replace(&mut self.charge, RequestCharge::new(&self.memory, &self.backlog)).complete();
        if self.buffer.is_empty() {
            // Free the buffer, which may have grown for a large value.
            self.buffer = BytesMut::new();
        }
        let Some(value) = value else { return Ok(None) };
        let message_type = self.message_type.clone();
        // A small value is converted on this thread, and a large one on the reader pool.
        offload(&self.readers, value.len(), move || json::read(&value, &message_type)).await?.map(Some)
    }

    /// Reads the next JSON value. At the end of the body, the remaining bytes count as a value unless they are blank.
    async fn read_value(&mut self) -> Result<Option<BytesMut>, Status> {
        loop {
            if let Some(end) = self.scan.end(&self.buffer) {
                return Ok(Some(self.buffer.split_to(end)));
            }
            let Some(data) = self.read_chunk().await? else {
                let rest = self.buffer.split();
                return Ok((!rest.trim_ascii().is_empty()).then_some(rest));
            };
            if self.buffer.len() + data.len() > self.max_bytes {
                return Err(self.discard_and_reject().await);
            }
            self.charge.grow_to(self.buffer.len() + data.len())?;
            self.backlog.record_transfer(data.len());
            self.buffer.extend_from_slice(&data);
        }
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.ended {
            match std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await {
                None => self.ended = true,
                // The client disconnected, so this status is never delivered.
                Some(Err(_)) => return Err(Status::new(Code::Canceled, "context canceled")),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Discards about `max_bytes` further bytes before returning the error, because a client that is still writing would
    /// miss the response.
    async fn discard_and_reject(&mut self) -> Status {
        let mut discarded = 0;
        while discarded <= self.max_bytes
            && let Ok(Some(data)) = self.read_chunk().await
        {
            discarded += data.len();
        }
        let max = self.max_bytes;
        let text = format!("conclave: the body is larger than {max} bytes; send less or raise --max-request-bytes");
        Status::with(Code::ResourceExhausted, text)
    }
}

/// The state of the scan for a value's end.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The number of bytes scanned. The next call continues there.
    seen: usize,
    /// A byte other than whitespace was seen.
    started: bool,
    /// The number of open objects and arrays.
    depth: usize,
    /// The scan is inside a string.
    quoted: bool,
    /// The previous byte was a backslash that begins an escape sequence.
    escaped: bool,
}

impl Scan {
    /// Returns the end of the first value, or `None` if it is incomplete. Invalid JSON is split arbitrarily, and the
    /// parser rejects it.
    pub(super) fn end(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(&byte) = bytes.get(self.seen) {
            self.seen += 1;
            let is_last = self.advance(byte);
            if is_last {
                let end = self.seen;
                *self = Self::default();
                return Some(end);
            }
            self.started |= !byte.is_ascii_whitespace();
        }
        None
    }

    /// Updates the state with the next byte. Returns whether that byte ends the value.
    ///
    /// Outside all brackets, a string ends at its closing quote, and a number or literal at the whitespace after it. An
    /// object or array ends at its matching bracket. The first four arms handle strings, in which brackets do not
    /// count.
    fn advance(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.escaped => self.escaped = false,
            b'\\' if self.quoted => self.escaped = true,
            b'"' => {
                self.quoted = !self.quoted;
                return !self.quoted && self.depth == 0;
            }
            _ if self.quoted => {}
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                return self.depth == 0;
            }
            // A number or a literal such as `null`.
            _ => return self.started && self.depth == 0 && byte.is_ascii_whitespace(),
        }
        false
    }
}

/// A read in progress. It owns the [`Requests`] and hands them back, because a stored future cannot borrow them.
type PendingRead<B> = Pin<Box<dyn Future<Output = (Requests<B>, Result<Option<Bytes>, Status>)>>>;

/// The request body of a streaming call. It ends at the first invalid request.
pub(super) struct Stream<B> {
    /// A message that the caller has already read from the body.
    first: Option<Bytes>,
    /// `None` once the stream has ended.
    next: Option<PendingRead<B>>,
}

impl<B: http_body::Body<Data = Bytes> + Unpin + 'static> Stream<B> {
    pub(super) fn new(first: Option<Bytes>, rest: Requests<B>) -> Self {
        Self { first, next: Some(Box::pin(read_next(rest))) }
    }
}

async fn read_next<B>(mut requests: Requests<B>) -> (Requests<B>, Result<Option<Bytes>, Status>)
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let message = requests.next().await;
    (requests, message)
}

impl<B: http_body::Body<Data = Bytes> + Unpin + 'static> http_body::Body for Stream<B> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        let Some(pending) = &mut self.next else { return Poll::Ready(None) };
        let (requests, outcome) = ready!(pending.as_mut().poll(cx));
        let Ok(Some(message)) = outcome else {
            self.next = None;
            return Poll::Ready(None);
        };
        self.next = Some(Box::pin(read_next(requests)));
        Poll::Ready(Some(Ok(Frame::data(message))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_value_boundaries_are_found() {
        for (body, values) in [
            (r#"{"a": {"b": "}\""}} {}[1]"#, &[r#"{"a": {"b": "}\""}}"#, " {}", "[1]"][..]),
            ("5 null\n\"a b\"7", &["5 ", "null\n", "\"a b\""]),
            (" \n ", &[]),
            ("}{", &["}"]),
            ("\"\\\"", &[]),
        ] {
            // As a whole and byte by byte.
            for step in [body.len(), 1] {
                let (mut scan, mut rest, mut found) = (Scan::default(), BytesMut::new(), Vec::new());
                for chunk in body.as_bytes().chunks(step) {
                    rest.extend_from_slice(chunk);
                    while let Some(end) = scan.end(&rest) {
                        found.push(String::from_utf8(rest.split_to(end).to_vec()).expect("it was text"));
                    }
                }
                assert_eq!(found, values, "{body:?}");
            }
        }
    }
}
