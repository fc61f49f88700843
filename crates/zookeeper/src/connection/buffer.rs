//! A connection's input or output bytes.
//!
//! A *frame* is a four-byte big-endian length followed by that many bytes, its *record*.

use crate::{
    Close,
    codec::{Malformed, Reader, Writer},
};

/// A connection takes no more input, and produces no more replies, while it buffers this much.
pub(super) const FULL_BYTES: usize = 64 << 10;
/// The capacity that an empty buffer keeps.
const IDLE_CAPACITY: usize = 4 << 10;

/// A queue of bytes.
#[derive(Default)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    consumed: usize,
}

impl Buffer {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes().len() >= FULL_BYTES
    }

    pub(super) fn writer(&mut self) -> Writer<'_> {
        Writer(&mut self.bytes)
    }

    pub(super) fn consume(&mut self, count: usize) {
        self.consumed += count;
        // Moving fewer bytes than were consumed keeps the total cost linear.
        if self.consumed >= self.bytes().len() {
            self.bytes.drain(..std::mem::take(&mut self.consumed));
            self.bytes.shrink_to(IDLE_CAPACITY.max(4 * self.bytes.len()));
        }
    }

    /// Returns the size of the first frame including its length field, or 0 if that field is incomplete.
    pub(super) fn frame_bytes(&self) -> usize {
        self.bytes().first_chunk().map_or(0, |length| length.len() + u32::from_be_bytes(*length) as usize)
    }

    /// Removes the first complete frame whose record matches. Returns whether there was one.
    pub(super) fn remove_frame(&mut self, matches: impl Fn(&[u8]) -> bool) -> bool {
        let mut start = self.consumed;
        while let Some((length, rest)) = self.bytes[start..].split_first_chunk()
            && let Some(record) = rest.get(..u32::from_be_bytes(*length) as usize)
        {
            let end = start + length.len() + record.len();
            if matches(record) {
                self.bytes.drain(start..end);
                return true;
            }
            start = end;
        }
        false
    }

    /// Decodes and consumes the first frame if it is complete. An invalid length fails at once.
    pub(super) fn take_frame<T>(
        &mut self,
        max_bytes: usize,
        decode: impl FnOnce(Reader<'_>) -> Result<T, Malformed>,
    ) -> Result<Option<T>, Close> {
        let mut reader = Reader::new(self.bytes());
        let Ok(declared) = reader.i32() else { return Ok(None) };
        let length = usize::try_from(declared).ok().filter(|length| *length <= max_bytes);
        let length = length.ok_or(Close::RequestLength(declared))?;
        let Some(record) = reader.rest().get(..length) else { return Ok(None) };
        let decoded = decode(Reader::new(record)).map_err(|_| Close::Malformed)?;
        self.consume(size_of::<i32>() + length);
        Ok(Some(decoded))
    }
}
