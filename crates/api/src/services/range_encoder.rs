//! Encodes a RangeResponse while reading it, so each value is copied only once from the store's block.
//!
//! The store pushes each key-value into a [`RangeReply`], which writes protobuf by hand. The handler adds the header
//! and the summary (`more` and `count`), in any order, and calls one of the `finish` methods.
//!
//! RangeStream sends the response as a field of another message. The tag and length of that field are the *wrapper*,
//! for which every reply leaves space at its start.

use std::ops::ControlFlow;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_state::{
    memory::{Budget, Charge, Exhausted, Pool, UNCHARGED_BYTES},
    mvcc::{Sink, Summary, VersionRef},
};
use conclave_wire::etcdserverpb as pb;
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

use super::chunk_pool::{self, CHUNK_BYTES};
use crate::pipeline::{
    codec::{self, Encoded},
    status::Status,
};

/// The largest size that mimalloc takes from its small pages. A response starts with such chunks, so that a short one
/// does not hold a whole chunk of the pool.
const SMALL_CHUNK_BYTES: usize = 10 << 10;

/// Bytes for the header's four integers, one key's integers, `count` and `more`.
const NUMBERS_BYTES: usize = 128;
/// Space that each chunk keeps free for the header and the summary, which are written without a call of `grow`.
const HEADER_AND_SUMMARY_BYTES: usize = 64;

/// Bytes reserved for the wrapper: its tag, and the longest varint of a 32-bit length.
const WRAPPER_BYTES: usize = 1 + 5;

// Protobuf's wire types.
const VARINT: u8 = 0;
const DELIMITED: u8 = 2;

const fn field_tag(field_number: u8, wire_type: u8) -> u8 {
    field_number << 3 | wire_type
}

// The fields of rpc.proto and kv.proto. Each tag takes one byte.
const RESPONSE_HEADER: u8 = field_tag(1, DELIMITED);
const RESPONSE_KVS: u8 = field_tag(2, DELIMITED);
const RESPONSE_MORE: u8 = field_tag(3, VARINT);
const RESPONSE_COUNT: u8 = field_tag(4, VARINT);
const STREAM_RANGE_RESPONSE: u8 = field_tag(1, DELIMITED);
const KV_KEY: u8 = field_tag(1, DELIMITED);
const KV_CREATE: u8 = field_tag(2, VARINT);
const KV_MOD: u8 = field_tag(3, VARINT);
const KV_VERSION: u8 = field_tag(4, VARINT);
const KV_VALUE: u8 = field_tag(5, DELIMITED);
const KV_LEASE: u8 = field_tag(6, VARINT);

/// A RangeResponse built in chunks, which are never moved once full. Zero-valued fields are omitted, as in proto3.
///
/// It is charged to the budget as it grows, and stops the read when it cannot grow.
pub(crate) struct RangeReply {
    /// The first chunk, once `buffer` holds a later one. It stays mutable, because the wrapper is written into it last.
    first: Option<BytesMut>,
    /// The chunks between `first` and `buffer`.
    middle: Vec<Bytes>,
    /// The length and the capacity of all chunks before `buffer`, including `first`.
    full_bytes: usize,
    full_capacity: usize,
    /// The chunk that is being written.
    buffer: BytesMut,
    keys: usize,
    /// No key-value but the first may take the message beyond this length.
    max_bytes: usize,
    memory: Budget,
    charge: Option<Charge>,
    /// The part of the charge that covers the memory in which the store sorts the keys.
    sort_bytes: usize,
    /// Set when the budget refuses to grow the charge.
    exhausted: Option<Exhausted>,
}

impl Sink for RangeReply {
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
        let length = key_value_len(version);
        let field_bytes = delimited_len(length);
        if self.keys > 0 && self.len() + field_bytes > self.max_bytes {
            return ControlFlow::Break(());
        }
        self.grow(field_bytes)?;
        self.keys += 1;

        let mut numbers = Numbers::new();
        numbers.add_length(RESPONSE_KVS, length);
        numbers.write_with_bytes(KV_KEY, version.key, &mut self.buffer);
        numbers.add(KV_CREATE, version.create.0);
        numbers.add(KV_MOD, version.modified.0);
        numbers.add(KV_VERSION, version.version);
        numbers.write_with_bytes(KV_VALUE, version.value, &mut self.buffer);
        numbers.add(KV_LEASE, version.lease.0);
        numbers.write(&mut self.buffer);
        ControlFlow::Continue(())
    }

    fn reserve(&mut self, bytes: usize) -> ControlFlow<()> {
        // A sort asks for `bytes` in all. Rounding down lets the charge grow in steps, and not with every key.
        self.sort_bytes = self.sort_bytes.max(bytes - bytes % UNCHARGED_BYTES);
        self.charge_for(self.buffer.capacity())
    }
}

impl RangeReply {
    pub(crate) fn new(memory: &Budget, max_bytes: usize) -> Self {
        /// A typical key and value (Kubernetes: about 1 KiB).
        const TYPICAL_BYTES: usize = 1024;
        let mut buffer = BytesMut::with_capacity(WRAPPER_BYTES + NUMBERS_BYTES + TYPICAL_BYTES);
        buffer.put_bytes(0, WRAPPER_BYTES);
        Self {
            first: None,
            middle: Vec::new(),
            full_bytes: 0,
            full_capacity: 0,
            buffer,
            keys: 0,
            max_bytes,
            memory: memory.clone(),
            charge: None,
            sort_bytes: 0,
            exhausted: None,
        }
    }

    /// Returns why this reply stopped the read: the budget refused a charge, or else the reply grew too large.
    pub(crate) fn exhausted(&self) -> Exhausted {
        self.exhausted.unwrap_or_else(|| self.memory.too_large(Pool::Replies))
    }

    pub(crate) fn write_header(&mut self, header: &pb::ResponseHeader) {
        self.buffer.put_u8(RESPONSE_HEADER);
        encode_varint(header.encoded_len() as u64, &mut self.buffer);
        header.encode_raw(&mut self.buffer);
    }

    /// Makes space for `bytes` contiguous bytes, in this chunk or a new one.
    fn grow(&mut self, bytes: usize) -> ControlFlow<()> {
        let needed = self.buffer.len() + bytes + HEADER_AND_SUMMARY_BYTES;
        let capacity = self.buffer.capacity();
        if needed <= capacity {
            return ControlFlow::Continue(());
        }

        let doubled = needed.max(2 * capacity);
        if doubled <= SMALL_CHUNK_BYTES || self.keys == 0 {
            // Most replies are short, so the first chunk starts small and doubles.
            self.charge_for(doubled)?;
            self.buffer.reserve(needed - self.buffer.len());
            return ControlFlow::Continue(());
        }

        let is_short = self.len() < CHUNK_BYTES / 2 && bytes + NUMBERS_BYTES <= SMALL_CHUNK_BYTES;
        let next_capacity = if is_short { SMALL_CHUNK_BYTES } else { CHUNK_BYTES.max(bytes + NUMBERS_BYTES) };
        self.charge_for(capacity + next_capacity)?;
        let full = std::mem::replace(&mut self.buffer, chunk_pool::take(next_capacity));
        self.full_bytes += full.len();
        self.full_capacity += capacity;
        match self.first {
            None => self.first = Some(full),
            Some(_) => self.middle.push(chunk_pool::freeze(full)),
        }
        ControlFlow::Continue(())
    }

    /// Grows the reservation in the memory budget to cover the full chunks, the sort, and `open_bytes` for the chunks
    /// that `full_capacity` does not include yet. Breaks if that does not fit.
    fn charge_for(&mut self, open_bytes: usize) -> ControlFlow<()> {
        let bytes = self.full_capacity + self.sort_bytes + open_bytes;
        if bytes > UNCHARGED_BYTES {
            self.exhausted = self.charge.get_or_insert_with(|| self.memory.empty(Pool::Replies)).grow_to(bytes).err();
        }
        if self.exhausted.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    pub(crate) fn write_summary(&mut self, summary: Summary) {
        let mut numbers = Numbers::new();
        numbers.add(RESPONSE_MORE, i64::from(summary.more));
        numbers.add(RESPONSE_COUNT, summary.count);
        numbers.write(&mut self.buffer);
    }

    pub(crate) fn keys(&self) -> usize {
        self.keys
    }

    /// Bytes of the message so far.
    pub(crate) fn len(&self) -> usize {
        self.full_bytes + self.buffer.len() - WRAPPER_BYTES
    }

    /// Returns the RangeResponse.
    pub(crate) fn finish(self) -> Result<Encoded, Status> {
        self.check_size()?;
        Ok(self.finish_part())
    }

    /// Returns the response wrapped in a RangeStreamResponse.
    pub(crate) fn finish_streamed(mut self) -> Result<Encoded, Status> {
        let response_len = self.check_size()?;
        // The tag and the length go at the end of the reserved bytes, and the unused ones are skipped.
        let wrapper = 1 + encoded_len_varint(response_len as u64);
        let first = self.first_chunk();
        first.advance(WRAPPER_BYTES - wrapper);
        first[0] = STREAM_RANGE_RESPONSE;
        encode_varint(response_len as u64, &mut &mut first[1..]);
        Ok(self.freeze())
    }

    fn first_chunk(&mut self) -> &mut BytesMut {
        self.first.as_mut().unwrap_or(&mut self.buffer)
    }

    /// The fields alone, as a part of a longer message.
    pub(crate) fn finish_part(mut self) -> Encoded {
        self.first_chunk().advance(WRAPPER_BYTES);
        self.freeze()
    }

    fn freeze(mut self) -> Encoded {
        if let Some(charge) = &mut self.charge {
            // The read is over, so release the part of the charge that covered the sort.
            charge.set(self.full_capacity + self.buffer.capacity());
        }
        let chunks = match self.first {
            None => Encoded::from(self.buffer.freeze()),
            Some(first) => {
                self.middle.push(chunk_pool::freeze(self.buffer));
                Encoded::new(first.freeze(), self.middle)
            }
        };
        chunks.with_charge(self.charge)
    }

    /// Returns the message's length, unless it is too large to send.
    fn check_size(&self) -> Result<usize, Status> {
        codec::check_length(self.len()).map(|()| self.len())
    }
}

/// The number of bytes that a version adds to a RangeResponse.
pub(crate) fn field_len(version: VersionRef<'_>) -> usize {
    delimited_len(key_value_len(version))
}

fn key_value_len(version: VersionRef<'_>) -> usize {
    let numbers = [version.create.0, version.modified.0, version.version, version.lease.0];
    bytes_len(version.key) + bytes_len(version.value) + numbers.into_iter().map(number_len).sum::<usize>()
}

fn delimited_len(length: usize) -> usize {
    1 + encoded_len_varint(length as u64) + length
}

fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { delimited_len(bytes.len()) }
}

#[expect(clippy::cast_sign_loss, reason = "proto3 writes a negative int64 as its two's complement in 64 bits")]
fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) }
}

/// Collects tags and varints, because `BytesMut` calls `memcpy` for each single byte.
struct Numbers {
    /// At most five numbers are adjacent, and each takes up to eleven bytes with its tag.
    bytes: [u8; 64],
    len: usize,
}

impl Numbers {
    fn new() -> Self {
        Self { bytes: [0; 64], len: 0 }
    }

    fn add(&mut self, tag: u8, number: i64) {
        if number != 0 {
            self.add_varint(tag, number.cast_unsigned());
        }
    }

    fn add_length(&mut self, tag: u8, length: usize) {
        self.add_varint(tag, length as u64);
    }

    fn add_varint(&mut self, tag: u8, mut number: u64) {
        self.bytes[self.len] = tag;
        let mut end = self.len + 1;
        while number >= 0x80 {
            self.bytes[end] = number as u8 | 0x80;
            number >>= 7;
            end += 1;
        }
        self.bytes[end] = number as u8;
        self.len = end + 1;
    }

    /// Writes the numbers so far and then a field of bytes. If `bytes` is empty, writes nothing and keeps the numbers.
    fn write_with_bytes(&mut self, tag: u8, bytes: &[u8], buffer: &mut BytesMut) {
        if !bytes.is_empty() {
            self.add_length(tag, bytes.len());
            self.write(buffer);
            buffer.extend_from_slice(bytes);
        }
    }

    fn write(&mut self, buffer: &mut BytesMut) {
        let len = std::mem::take(&mut self.len);
        buffer.extend_from_slice(&self.bytes[..len]);
    }
}
