//! The tonic codec of all methods. Its items are encoded messages, which the handlers decode and encode.
//!
//! In a body, each message follows a *prefix*: a compression flag and the length. tonic requires `Send`, but a call
//! never leaves its thread, so its state is wrapped in a `SendWrapper`.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, Bytes};
use conclave_api::{Shape, SmallMessage, Status};
use conclave_state::{error::Code, memory::UNCHARGED_BYTES};
use futures::{Stream, StreamExt};
use http::HeaderMap;
use http_body::Frame;
use send_wrapper::SendWrapper;
use tonic::{
    Streaming,
    codec::{self, BufferSettings, DecodeBuf, EncodeBuf},
    metadata::MetadataMap,
};

use super::{
    Incoming,
    reader::{PREFIX_BYTES, Reader},
};

/// tonic keeps its buffers for the life of a stream, outside the memory budget. So they start empty, and are kept near
/// [`UNCHARGED_BYTES`], the size up to which the budget ignores a buffer.
fn buffer_settings() -> BufferSettings {
    BufferSettings::new(0, UNCHARGED_BYTES)
}

/// The codec of one call. It is also the body that tonic reads, because both need the call's [`Reader`].
#[derive(Clone)]
pub(super) struct Codec(SendWrapper<Rc<RefCell<Reader>>>);

impl Codec {
    pub(super) fn new(reader: Reader) -> Self {
        Self(SendWrapper::new(Rc::new(RefCell::new(reader))))
    }

    /// Converts a read error for tonic, and stores the original for [`Self::take_failure`]. Without that copy the error
    /// could be lost, because tonic reports a cancelled request as one that ended normally.
    fn fail(&self, status: Status) -> tonic::Status {
        to_tonic(self.0.borrow_mut().failure.insert(status))
    }

    /// Returns the error that ended reading, if any.
    pub(super) fn take_failure(&self) -> Result<(), Status> {
        self.0.borrow_mut().failure.take().map_or(Ok(()), Err)
    }

    /// Creates tonic's message stream, with this codec as both decoder and body. tonic gets no compression and no size
    /// limit, because the [`Reader`] handles both.
    fn streaming(&self) -> Streaming<Bytes> {
        Streaming::new_request(self.clone(), self.clone(), None, Some(usize::MAX))
    }
}

impl codec::Codec for Codec {
    type Encode = SmallMessage;
    type Decode = Bytes;
    type Encoder = Encoder;
    type Decoder = Self;

    fn encoder(&mut self) -> Encoder {
        Encoder
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl http_body::Body for Codec {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let data = ready!(self.0.borrow_mut().poll_data(cx));
        Poll::Ready(match data {
            Ok(Some(bytes)) => Some(Ok(Frame::data(bytes))),
            Ok(None) => None,
            Err(status) => Some(Err(self.fail(status))),
        })
    }
}

impl codec::Decoder for Codec {
    type Item = Bytes;
    type Error = tonic::Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, tonic::Status> {
        let message = self.0.borrow_mut().finish_message(source.copy_to_bytes(source.remaining()));
        message.map(Some).map_err(|status| self.fail(status))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

pub(super) struct Encoder;

impl codec::Encoder for Encoder {
    type Item = SmallMessage;
    type Error = tonic::Status;

    fn encode(&mut self, message: SmallMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), tonic::Status> {
        message.write(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

pub(super) fn to_tonic(status: &Status) -> tonic::Status {
    let mut metadata = HeaderMap::new();
    // If a configured limit caused the error, the `conclave-limit` header names its flag.
    status.write_limit(&mut metadata);
    tonic::Status::with_metadata((status.code as i32).into(), &*status.text, MetadataMap::from_headers(metadata))
}

/// The messages of a body.
pub struct Messages {
    stream: Streaming<Bytes>,
    codec: Codec,
}

impl Messages {
    /// `max` is the maximum message size, and `encoding` the body's `grpc-encoding`. With `Shape::BidiStream`, the body
    /// may have any number of messages. With `Shape::Unary` it must have one, and further data is ignored.
    pub fn new(body: impl Into<Incoming>, max: usize, encoding: Option<String>, shape: Shape) -> Self {
        Self::from_reader(Reader::new(body.into(), max, encoding, shape))
    }

    pub(super) fn from_reader(reader: Reader) -> Self {
        let codec = Codec::new(reader);
        Self { stream: codec.streaming(), codec }
    }

    pub(super) fn from_tonic(stream: Streaming<Bytes>, codec: Codec) -> Self {
        Self { stream, codec }
    }

    /// Polls for the next message, like [`Messages::next`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let message = ready!(self.stream.poll_next_unpin(cx)).transpose();
        self.codec.take_failure()?;
        // After a large message, tonic's stream would keep its enlarged buffer. That buffer holds no unread bytes now,
        // so free it by replacing the stream.
        if self.codec.0.borrow().announced_length() > UNCHARGED_BYTES {
            self.stream = self.codec.streaming();
        }
        Poll::Ready(message.map_err(|status| Status::with(Code::Internal, status.message().to_owned())))
    }

    /// Returns the next message, or `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the message is too large or malformed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }
}

impl Stream for Messages {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Self::poll_next(self.get_mut(), cx).map(Result::transpose)
    }
}

/// Encodes a message with its prefix.
pub fn framed(message: &impl prost::Message) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut buffer, length);
    message.encode_raw(&mut buffer);
    buffer.into()
}

/// Adds the prefix to an encoded message.
pub fn in_frame(message: &Bytes) -> Bytes {
    with_prefix(message.len(), message)
}

/// Returns the prefix of a message of `length` bytes, followed by `head`: the message or its first part.
pub(super) fn with_prefix(length: usize, head: &[u8]) -> Bytes {
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + head.len());
    put_prefix(&mut buffer, length);
    buffer.put_slice(head);
    buffer.into()
}

/// Writes the prefix for a message of `length` bytes.
pub fn put_prefix(buffer: &mut impl BufMut, length: usize) {
    // Not compressed.
    buffer.put_u8(0);
    // A message whose length exceeds 32 bits is rejected before it is sent.
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}
