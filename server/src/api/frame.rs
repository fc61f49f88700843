//! Reads and writes gRPC's length-prefixed messages.

use std::{
    io::Read,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body::Body;
use prost::Message;

use super::{Api, Appetite, RequestCharge, status::Status};
use crate::{
    error::Code,
    memory::{self, Backlog, Charge, Pending, UNCHARGED_BYTES},
};

/// The largest message that clients accept (etcd's `maxSendBytes`).
const MAX_SEND_BYTES: usize = i32::MAX as usize;

/// The most that the transport gets at once, so that a slow client's progress is visible.
pub(super) const SLICE_BYTES: usize = 128 << 10;

/// A compression flag and the length in four bytes, big-endian (gRPC over HTTP/2, "Length-Prefixed-Message").
pub(super) const PREFIX: usize = 5;

/// Reads the messages of a request body.
///
/// A message within one DATA frame is returned as a slice of it. Other messages are assembled in a buffer of their
/// size. Buffering is limited to one maximum-size message plus one DATA frame.
pub struct Messages<B> {
    body: B,
    /// Unconsumed bytes, while no message spans frames.
    chunk: Bytes,
    /// Unconsumed bytes, once a message spans frames. At most one of `chunk` and this is non-empty.
    gathered: BytesMut,
    max: usize,
    encoding: Option<String>,
    ended: bool,
    streaming: bool,
    /// The budget and the connection that messages are charged to.
    payer: Option<(Rc<Api>, Appetite)>,
    held: Option<RequestCharge>,
}

impl<B: Body<Data = Bytes> + Unpin> Messages<B> {
    /// `max` is the maximum message size, and `encoding` the request's `grpc-encoding`.
    pub fn new(body: B, max: usize, encoding: Option<String>, streaming: bool) -> Self {
        let (chunk, gathered) = (Bytes::new(), BytesMut::new());
        Self { body, chunk, gathered, max, encoding, ended: false, streaming, payer: None, held: None }
    }

    /// Charges each message to the memory budget, from its first byte until it is dropped.
    pub(super) fn charged_to(self, api: &Rc<Api>, connection: &Appetite) -> Self {
        Self { payer: Some((Rc::clone(api), connection.clone())), ..self }
    }

    /// Polls for the next message. Yields `None` once the client has closed its side.
    ///
    /// # Errors
    /// See [`Messages::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(message) = self.take()? {
                self.hold(message.len())?;
                return Poll::Ready(Ok(Some(match self.held.take() {
                    Some(held) => memory::attach(message, held.complete()),
                    None => message,
                })));
            }
            if self.ended {
                return Poll::Ready(if self.chunk.is_empty() && self.gathered.is_empty() {
                    Ok(None)
                } else {
                    Err(self.cut_short())
                });
            }
            self.charge_partial()?;
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => self.ended = true,
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.push(data);
                    }
                }
                // The stream was reset or the connection broke, so this status is never delivered.
                Some(Err(_)) => return Poll::Ready(Err(Status::new(Code::Canceled, "context canceled"))),
            }
        }
    }

    /// Returns the next complete message, or `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the message is too large or malformed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns the underlying body.
    pub fn body(&self) -> &B {
        &self.body
    }

    /// Reads the single message of a unary call. As in grpc-go, further data is ignored. It is drained so that the
    /// stream closes without a reset.
    pub(super) async fn only(&mut self) -> Result<Bytes, Status> {
        let message = self.next().await?.ok_or(Status::new(Code::Unknown, "EOF"))?;
        self.chunk = Bytes::new();
        self.gathered = BytesMut::new();
        if !self.body.is_end_stream() {
            let _pending = self.payer.as_ref().map(|(_, connection)| connection.backlog().add(message.len()));
            pass_over(&mut self.body).await;
        }
        Ok(message)
    }

    /// Charges a partly received message in full, because its buffer is allocated at once.
    fn charge_partial(&mut self) -> Result<(), Status> {
        let begun = if self.gathered.is_empty() { &self.chunk[..] } else { &self.gathered };
        length(begun).map_or(Ok(()), |length| self.hold(length))
    }

    fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        if let Some((api, connection)) = self.payer.as_ref().filter(|_| bytes > UNCHARGED_BYTES) {
            self.held.get_or_insert_with(|| RequestCharge::new(&api.memory, connection.backlog())).grow_to(bytes)?;
        }
        Ok(())
    }

    fn push(&mut self, data: Bytes) {
        if self.chunk.is_empty() && self.gathered.is_empty() {
            self.chunk = data;
            return;
        }
        if let Some((_, connection)) = &self.payer {
            connection.backlog().record_transfer(data.len());
        }
        if self.gathered.is_empty() {
            // A known length was already checked against `max`, which bounds this allocation.
            let expected = length(&self.chunk).map_or(0, |len| PREFIX + len);
            self.gathered.reserve(expected.max(self.chunk.len() + data.len()));
            self.gathered.put_slice(&self.chunk);
            self.chunk = Bytes::new();
        }
        self.gathered.put_slice(&data);
    }

    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let held: &[u8] = if self.gathered.is_empty() { &self.chunk } else { &self.gathered };
        let Some(length) = length(held) else { return Ok(None) };
        let flag = held[0];
        let complete = held.len() >= PREFIX + length;
        if length > self.max {
            let text = format!("grpc: received message larger than max ({length} vs. {})", self.max);
            return Err(Status::with(Code::ResourceExhausted, text));
        }
        if !complete {
            return Ok(None);
        }
        let message = if self.gathered.is_empty() {
            self.chunk.advance(PREFIX);
            self.chunk.split_to(length)
        } else {
            self.gathered.advance(PREFIX);
            // An idle stream must not keep the buffer of its last message.
            self.chunk = std::mem::take(&mut self.gathered).freeze();
            self.chunk.split_to(length)
        };
        if self.chunk.is_empty() {
            self.chunk = Bytes::new();
        }
        self.decompress(flag, message).map(Some)
    }

    fn decompress(&self, flag: u8, message: Bytes) -> Result<Bytes, Status> {
        match flag {
            0 => Ok(message),
            1 if self.encoding.as_deref() == Some("gzip") => inflate(&message, self.max),
            1 => Err(match self.encoding.as_deref() {
                None | Some("" | "identity") => {
                    Status::new(Code::Internal, "grpc: compressed flag set with identity or empty encoding")
                }
                Some(encoding) => no_decompressor(encoding),
            }),
            other => Err(Status::with(Code::Internal, format!("grpc: received unexpected payload format {other}"))),
        }
    }

    fn cut_short(&self) -> Status {
        // grpc-go maps this error for streams, but not for unary calls.
        Status::new(if self.streaming { Code::Internal } else { Code::Unknown }, "unexpected EOF")
    }
}

/// Drains a body. Responding while the client is still sending resets the stream, and hyper closes a connection as
/// abusive after a thousand such resets.
pub(super) async fn pass_over<B: Body<Data = Bytes> + Unpin>(body: &mut B) {
    while !body.is_end_stream() {
        match std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
            Some(Ok(_)) => {}
            _ => break,
        }
    }
}

/// Returns grpc-go's error for an unsupported compression.
pub(super) fn no_decompressor(encoding: &str) -> Status {
    let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
    Status::with(Code::Unimplemented, text)
}

/// The compression that a request announces.
#[must_use]
pub fn encoding(headers: &http::HeaderMap) -> Option<String> {
    headers.get("grpc-encoding").and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Inflates a gzip message, and stops one byte beyond `max`. The error texts are those of grpc-go.
fn inflate(message: &[u8], max: usize) -> Result<Bytes, Status> {
    let mut inflated = Vec::new();
    let mut decoder = flate2::bufread::MultiGzDecoder::new(message).take((max as u64).saturating_add(1));
    if let Err(error) = decoder.read_to_end(&mut inflated) {
        return Err(Status::with(Code::Internal, format!("grpc: failed to decompress the message: {error}")));
    }
    if inflated.len() > max {
        let text = format!("grpc: received message after decompression larger than max {max}");
        return Err(Status::with(Code::ResourceExhausted, text));
    }
    Ok(inflated.into_boxed_slice().into())
}

/// Rejects a response that is too long for gRPC.
pub(super) fn check_length(length: usize) -> Result<(), Status> {
    if length <= MAX_SEND_BYTES {
        return Ok(());
    }
    let text = format!("grpc: trying to send message larger than max ({length} vs. {MAX_SEND_BYTES})");
    Err(Status::with(Code::ResourceExhausted, text))
}

fn length(held: &[u8]) -> Option<usize> {
    let prefix = held.first_chunk::<PREFIX>()?;
    let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]);
    Some(usize::try_from(length).expect("32 bits fit in usize on every platform that this builds for"))
}

/// An outgoing message with its prefix, in chunks so that a long one need not be contiguous.
pub(super) struct Framed {
    /// `None` once all chunks are taken.
    next: Option<Bytes>,
    rest: std::vec::IntoIter<Bytes>,
    /// None for a small message. It leaves with the last piece.
    held: Option<Box<Held>>,
}

struct Held {
    charge: Charge,
    pending: Option<Pending>,
}

impl Framed {
    pub(super) fn new(first: Bytes, rest: Vec<Bytes>) -> Self {
        Self { next: Some(first), rest: rest.into_iter(), held: None }
    }

    /// Keeps the charge until the transport has dropped the last piece.
    pub(super) fn with(self, charge: Option<Charge>) -> Self {
        Self { held: charge.map(|charge| Box::new(Held { charge, pending: None })), ..self }
    }

    pub(super) fn is_charged(&self) -> bool {
        self.held.is_some()
    }

    /// Counts the charge as waiting for this connection's client.
    pub(super) fn pending_in(mut self, backlog: &Backlog) -> Self {
        if let Some(held) = &mut self.held {
            held.pending = Some(backlog.add(held.charge.bytes()));
        }
        self
    }

    pub(super) fn next_piece(&mut self) -> Option<Bytes> {
        let piece = match &mut self.next {
            Some(next) if next.len() > SLICE_BYTES => next.split_to(SLICE_BYTES),
            next => std::mem::replace(next, self.rest.next())?,
        };
        if let Some(pending) = self.held.as_ref().and_then(|held| held.pending.as_ref()) {
            pending.backlog().record_transfer(piece.len());
        }
        Some(match self.held.take_if(|_| self.next.is_none()) {
            Some(held) => memory::attach(piece, held),
            None => piece,
        })
    }

    /// Returns the number of remaining bytes.
    pub(super) fn len(&self) -> usize {
        self.next.iter().chain(self.rest.as_slice()).map(Bytes::len).sum()
    }
}

impl From<Bytes> for Framed {
    fn from(whole: Bytes) -> Self {
        Self::new(whole, Vec::new())
    }
}

/// Encodes a message with its prefix.
pub fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(PREFIX + length);
    put_prefix(&mut buffer, length);
    message.encode(&mut buffer).expect("the buffer grows");
    buffer.freeze()
}

/// Adds the prefix to an encoded message.
pub fn in_frame(message: &Bytes) -> Bytes {
    let mut buffer = BytesMut::with_capacity(PREFIX + message.len());
    put_prefix(&mut buffer, message.len());
    buffer.put_slice(message);
    buffer.freeze()
}

/// Writes the prefix for a message of `length` bytes.
pub fn put_prefix(buffer: &mut BytesMut, length: usize) {
    buffer.put_u8(0);
    // A message that does not fit fails `check_length` before it is sent.
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

/// Decodes the message of a unary call.
///
/// # Errors
/// Fails if the message is malformed.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|_| {
        let text = "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data";
        Status::new(Code::Internal, text)
    })
}

/// Decodes a message of a stream.
///
/// # Errors
/// Fails if the message is malformed.
pub fn decode_streamed<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|_| {
        let text = "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data";
        Status::new(Code::Internal, text)
    })
}
