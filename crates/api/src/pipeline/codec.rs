//! Encodes and decodes protobuf messages, with grpc-go's errors.

use bytes::Bytes;
use conclave_state::{
    error::Code,
    memory::{self, Backlog, Charge, Pending, UNCHARGED_BYTES},
};
use prost::Message;

use super::status::Status;

/// The largest message that clients accept (etcd's `maxSendBytes`).
const MAX_SEND_BYTES: usize = i32::MAX as usize;

/// The most that the transport gets at once, so that a slow client's progress is visible.
pub(crate) const SLICE_BYTES: usize = 128 << 10;

/// Returns grpc-go's error for an unsupported compression.
#[must_use]
pub fn no_decompressor(encoding: &str) -> Status {
    let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
    Status::with(Code::Unimplemented, text)
}

/// Rejects a response that is too long for gRPC.
pub(crate) fn check_length(length: usize) -> Result<(), Status> {
    if length <= MAX_SEND_BYTES {
        return Ok(());
    }
    let text = format!("grpc: trying to send message larger than max ({length} vs. {MAX_SEND_BYTES})");
    Err(Status::with(Code::ResourceExhausted, text))
}

/// An encoded message, or a part of one, in chunks so that a long one need not be contiguous.
pub(crate) struct Encoded {
    /// `None` once all chunks are taken.
    next: Option<Bytes>,
    rest: std::vec::IntoIter<Bytes>,
    /// None for a small message. It is released with the last chunk.
    charged: Option<Box<Charged>>,
}

/// A message's share of the memory budget and, after [`Encoded::counted_in_backlog`], of its connection's backlog.
struct Charged {
    charge: Charge,
    pending: Option<Pending>,
}

impl Encoded {
    pub(crate) fn new(first: Bytes, rest: Vec<Bytes>) -> Self {
        Self { next: Some(first), rest: rest.into_iter(), charged: None }
    }

    /// Keeps the charge until the transport has dropped the last chunk.
    pub(crate) fn with_charge(self, charge: Option<Charge>) -> Self {
        Self { charged: charge.map(|charge| Box::new(Charged { charge, pending: None })), ..self }
    }

    pub(crate) fn is_charged(&self) -> bool {
        self.charged.is_some()
    }

    /// Counts the charge as waiting for this connection's client.
    pub(crate) fn counted_in_backlog(mut self, backlog: &Backlog) -> Self {
        if let Some(charged) = &mut self.charged {
            charged.pending = Some(backlog.add(charged.charge.bytes()));
        }
        self
    }

    /// Returns the message if it is small enough for the transport to copy without a charge.
    pub(crate) fn into_small(self) -> Result<Bytes, Self> {
        let is_small = self.rest.as_slice().is_empty() && self.len() <= UNCHARGED_BYTES;
        if is_small { Ok(self.next.unwrap_or_default()) } else { Err(self) }
    }

    pub(crate) fn next_chunk(&mut self) -> Option<Bytes> {
        let chunk = match &mut self.next {
            Some(next) if next.len() > SLICE_BYTES => next.split_to(SLICE_BYTES),
            // Take the whole chunk, and move the following one up.
            next => std::mem::replace(next, self.rest.next())?,
        };
        if let Some(pending) = self.charged.as_ref().and_then(|charged| charged.pending.as_ref()) {
            pending.backlog().record_transfer(chunk.len());
        }

        // The last chunk carries the charge, which is released when the transport drops that chunk.
        let is_last = self.next.is_none();
        if is_last && let Some(charged) = self.charged.take() {
            return Some(memory::attach(chunk, charged));
        }
        Some(chunk)
    }

    /// Returns the number of remaining bytes.
    pub(crate) fn len(&self) -> usize {
        self.next.iter().chain(self.rest.as_slice()).map(Bytes::len).sum()
    }
}

impl From<Bytes> for Encoded {
    fn from(whole: Bytes) -> Self {
        Self::new(whole, Vec::new())
    }
}

pub(crate) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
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
