//! Framing for peer connections.
//!
//! ```text
//! connection: 8 bytes magic, then frames
//! frame:      u32 length of the payload, u32 CRC-32C of the payload (both little-endian), payload
//! payload:    Hello or HelloReply in the first frame of each direction, then Frame (conclave.peer.v1)
//! ```
//!
//! An invalid frame closes the connection. The CRC is needed because TCP's checksum misses one in tens of thousands of
//! damaged segments, and accepted data enters the Raft log.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_replica::raft::message::{Message, MessageKind};
use conclave_wire::conclave::peer::v1::{self as pb, frame};
use prost::{
    Message as _,
    encoding::{decode_key, decode_varint},
};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{convert, count};

/// The first bytes of a peer connection. No HTTP request starts with the same byte.
pub(super) const MAGIC: [u8; 8] = *b"\xc5CNCLVP\n";
/// The number in a pong that answers no particular ping. No ping has this number.
pub(super) const NO_PING: u64 = 0;
/// A frame's length and CRC.
const HEADER_BYTES: usize = 8;
/// The position of the CRC in that header.
const CRC_OFFSET: usize = 4;
/// A `Frame` payload is a single protobuf field. This is enough for that field's key (up to two bytes, with its number
/// and wire type) and its length (up to five).
const FIELD_HEADER_BYTES: usize = 7;
/// Largest payload: the largest entry, and the messages that may share its frame.
pub const MAX_FRAME: usize = conclave_storage::types::MAX_ENTRY_BYTES + (8 << 20);
/// Maximum hello size. The fixed fields take under 100 bytes, but a join response lists the addresses of all members.
pub(super) const MAX_HELLO: usize = 64 << 10;
/// The least buffer space that is reserved for a read.
const READ_BYTES: usize = 64 << 10;
/// A shorter payload is copied out of the read buffer. Long-lived log entries share their payload's memory, so they
/// would otherwise pin the entire buffer and force a new one for every read.
const MIN_UNCOPIED_BYTES: usize = READ_BYTES;
/// Size at which appends and frames are split. A frame holds at least one message.
const SPLIT_BYTES: usize = 1 << 20;
/// What each entry adds towards `SPLIT_BYTES` besides its data, so that empty entries count too.
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// An error that closes a connection.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the other end closed the connection")]
    Closed,
    #[error("a frame of {0} bytes is too long")]
    TooLong(usize),
    #[error("the length of a frame does not match its content")]
    WrongLength,
    #[error("frame checksum mismatch")]
    Checksum,
    #[error("cannot decode a frame: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("protocol violation: {0}")]
    Unexpected(&'static str),
    #[error("timed out waiting for data")]
    TimedOut,
}

/// Splits a byte stream into frames.
pub(super) struct Reader<R> {
    from: R,
    buffer: BytesMut,
    received_bytes: u64,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(from: R) -> Self {
        Self::with_buffered(from, BytesMut::new())
    }

    /// Creates a reader with bytes that were already read.
    pub(super) fn with_buffered(from: R, buffer: BytesMut) -> Self {
        Self { from, received_bytes: buffer.len() as u64, buffer }
    }

    /// Returns the number of bytes received since the last call.
    pub(super) fn take_received_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.received_bytes)
    }

    /// Reads the next frame's payload. Cancel safe.
    pub(super) async fn payload(&mut self, max: usize) -> Result<Bytes, WireError> {
        loop {
            if let Some(payload) = self.buffered_payload(max)? {
                return Ok(payload);
            }
            self.fill_buffer().await?;
        }
    }

    /// Returns the next payload if it is fully buffered.
    fn buffered_payload(&mut self, max: usize) -> Result<Option<Bytes>, WireError> {
        if self.buffer.len() < HEADER_BYTES {
            return Ok(None);
        }
        let mut header = &self.buffer[..HEADER_BYTES];
        let len = header.get_u32_le() as usize;
        let crc = header.get_u32_le();
        if len > max {
            return Err(WireError::TooLong(len));
        }
        if self.buffer.len() < HEADER_BYTES + len {
            return Ok(None);
        }

        self.buffer.advance(HEADER_BYTES);
        let payload = if len < MIN_UNCOPIED_BYTES {
            let copy = Bytes::copy_from_slice(&self.buffer[..len]);
            self.buffer.advance(len);
            copy
        } else {
            self.buffer.split_to(len).freeze()
        };
        if crc32c::crc32c(&payload) != crc {
            return Err(WireError::Checksum);
        }
        Ok(Some(payload))
    }

    async fn fill_buffer(&mut self) -> Result<(), WireError> {
        // Grow with the bytes received, not with the declared length.
        let capacity = READ_BYTES.max(self.buffer.len());
        self.buffer.reserve(capacity);
        match self.from.read_buf(&mut self.buffer).await? {
            0 => Err(WireError::Closed),
            read => {
                self.received_bytes += read as u64;
                Ok(())
            }
        }
    }

    /// Reads and checks the [`MAGIC`] bytes.
    pub(super) async fn magic(&mut self) -> Result<(), WireError> {
        while self.buffer.len() < MAGIC.len() {
            self.fill_buffer().await?;
        }
        if self.buffer[..MAGIC.len()] != MAGIC {
            return Err(WireError::Unexpected("wrong magic number"));
        }
        self.buffer.advance(MAGIC.len());
        Ok(())
    }

    /// Reads the first frame, a `Hello` or `HelloReply`.
    pub(super) async fn hello<M: prost::Message + Default>(&mut self) -> Result<M, WireError> {
        Ok(M::decode(self.payload(MAX_HELLO).await?)?)
    }

    /// Reads the next frame after the hello. Cancel safe.
    pub(super) async fn frame(&mut self) -> Result<frame::Kind, WireError> {
        loop {
            if let Some(frame) = self.ready_frame()? {
                return Ok(frame);
            }
            self.fill_buffer().await?;
        }
    }

    /// Like [`Reader::frame`], but returns only a buffered frame.
    pub(super) fn ready_frame(&mut self) -> Result<Option<frame::Kind>, WireError> {
        match self.buffered_payload(MAX_FRAME)? {
            Some(payload) => decode_frame(payload).map(Some),
            None => self.check_pending_length().map(|()| None),
        }
    }

    /// Compares the length of an incomplete frame with that of its payload's only field.
    ///
    /// The checksum cannot be tested until the frame is complete. A length that damage has made longer would swallow
    /// the frames after it for hours, while their bytes keep the connection from timing out.
    fn check_pending_length(&self) -> Result<(), WireError> {
        let Some(mut field) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + FIELD_HEADER_BYTES) else { return Ok(()) };
        let content_len = decode_key(&mut field).and_then(|_| decode_varint(&mut field));
        // Decoding has advanced `field` past the key and the length.
        let field_header_len = (FIELD_HEADER_BYTES - field.len()) as u64;
        let frame_len = u64::from((&self.buffer[..]).get_u32_le());
        match content_len {
            Ok(content_len) if content_len + field_header_len == frame_len => Ok(()),
            _ => Err(WireError::WrongLength),
        }
    }
}

fn decode_frame(payload: Bytes) -> Result<frame::Kind, WireError> {
    // A frame of many empty messages would decode to gigabytes, so count them first.
    count::within_bounds(&payload)?;
    pb::Frame::decode(payload)?.kind.ok_or(WireError::Unexpected("unknown frame type"))
}

/// Appends one frame.
pub(super) fn put(out: &mut BytesMut, message: &impl prost::Message) {
    let len = message.encoded_len();
    out.reserve(HEADER_BYTES + len);
    let start = out.len();
    out.put_u32_le(u32::try_from(len).expect("a frame is far below 4 GiB"));
    // A placeholder for the CRC.
    out.put_u32_le(0);
    message.encode(out).expect("the buffer grows as needed");

    let crc = crc32c::crc32c(&out[start + HEADER_BYTES..]);
    out[start + CRC_OFFSET..start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the first bytes of a direction: the magic number, and a `Hello` or `HelloReply`.
pub(super) fn opening(message: &impl prost::Message) -> BytesMut {
    let mut out = BytesMut::from(&MAGIC[..]);
    put(&mut out, message);
    out
}

pub(super) fn put_kind(out: &mut BytesMut, kind: frame::Kind) {
    put(out, &pb::Frame { kind: Some(kind) });
}

/// Appends messages as frames, each within [`MAX_FRAME`], and leaves `messages` empty.
pub(super) fn put_messages(out: &mut BytesMut, messages: &mut Vec<Message>) {
    let mut batch = pb::Messages::default();
    let mut bytes = 0;
    for message in messages.drain(..).flat_map(split) {
        let message = convert::message_to_proto(message);
        bytes += message.encoded_len();
        batch.messages.push(message);
        if bytes >= SPLIT_BYTES {
            put_kind(out, frame::Kind::Messages(std::mem::take(&mut batch)));
            bytes = 0;
        }
    }
    if !batch.messages.is_empty() {
        put_kind(out, frame::Kind::Messages(batch));
    }
}

/// Returns the position of the first entry that has at least `SPLIT_BYTES` before it.
fn split_point(message: &Message) -> Option<usize> {
    let mut bytes = 0;
    for (position, entry) in message.entries.iter().enumerate() {
        if bytes >= SPLIT_BYTES {
            return Some(position);
        }
        bytes += ENTRY_OVERHEAD_BYTES + entry.data.len();
    }
    None
}

/// Splits a large append into contiguous smaller ones, because Raft does not bound the appends that it batches for a
/// lagging follower.
///
/// Proposal messages are never split: the leader deduplicates them by number, and they are bounded when created.
fn split(message: Message) -> impl Iterator<Item = Message> {
    let mut rest = Some(message);
    std::iter::from_fn(move || {
        let mut message = rest.take()?;
        if message.kind == MessageKind::Append
            && let Some(end) = split_point(&message)
        {
            let entries = message.entries.split_off(end);
            // An append names the index and term of the entry that precedes its own.
            let last = message.entries.last().expect("the message was split after an entry");
            let index = last.index;
            let log_term = last.term;
            rest = Some(Message { entries, index, log_term, ..message.clone_head() });
        }
        Some(message)
    })
}
