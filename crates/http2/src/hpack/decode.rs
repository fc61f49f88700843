//! Decodes HPACK header blocks. Section numbers refer to RFC 7541.
//!
//! A field is sent either as a literal, or as an index into two tables: the *static* table of the RFC, followed by a
//! *dynamic* table of fields that the client sent earlier. The high bits of a field's first byte select its form. The
//! remaining low bits, the *prefix*, begin an integer.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{FIRST_DYNAMIC, Field, TABLE_BYTES, field::STATIC, huffman};

pub(crate) struct Decoder {
    /// The dynamic table, newest entry first.
    table: VecDeque<Field>,
    /// The size of its entries in bytes (section 4.1). Old entries are evicted to keep this within `capacity`.
    size: usize,
    capacity: usize,
}

impl Decoder {
    pub(crate) fn new() -> Self {
        Self { table: VecDeque::new(), size: 0, capacity: TABLE_BYTES }
    }

    /// Calls `each` for every field of a complete block (section 6). Returns `None` if the block is invalid or `each`
    /// aborts; later blocks then cannot be decoded.
    pub(crate) fn decode(&mut self, mut block: &[u8], mut each: impl FnMut(&Field) -> Option<()>) -> Option<()> {
        // Updates of the table size.
        while matches!(block.first(), Some(0x20..0x40)) {
            self.capacity = integer(&mut block, 5).filter(|capacity| *capacity <= TABLE_BYTES)?;
            self.evict();
        }
        while let Some(first) = block.first() {
            match first {
                // An entry of a table.
                0x80.. => each(self.entry(integer(&mut block, 7)?)?)?,
                // A literal that enters the table.
                0x40..0x80 => {
                    let field = self.literal(&mut block, 6)?;
                    each(&field)?;
                    self.size += field.size;
                    self.table.push_front(field);
                    self.evict();
                }
                // A table size update is allowed only at the start (section 4.2).
                0x20..0x40 => return None,
                // A literal that does not enter the table.
                ..0x20 => each(&self.literal(&mut block, 4)?)?,
            }
        }
        Some(())
    }

    fn entry(&self, index: usize) -> Option<&Field> {
        match index.checked_sub(FIRST_DYNAMIC) {
            Some(age) => self.table.get(age),
            None => STATIC.get(index.checked_sub(1)?),
        }
    }

    /// Decodes a name and a value. The name is a table index with a `bits`-bit prefix, or a string if that index is 0.
    fn literal(&self, block: &mut &[u8], bits: u32) -> Option<Field> {
        let name = match integer(block, bits)? {
            0 => string(block)?,
            index => self.entry(index)?.name.clone(),
        };
        Some(Field::new(name, string(block)?))
    }

    /// An entry that is larger than the table empties it (section 4.4).
    fn evict(&mut self) {
        while self.size > self.capacity {
            self.size -= self.table.pop_back().expect("a table with a nonzero size has entries").size;
        }
    }
}

/// Decodes an integer with a `bits`-bit prefix (section 5.1), up to about 2²⁸.
pub(super) fn integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let full = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & full;
    if value < full {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Decodes a string: a flag for Huffman coding, a length and the bytes (section 5.2).
pub(super) fn string(block: &mut &[u8]) -> Option<Bytes> {
    let is_huffman = *block.first()? >= 0x80;
    let length = integer(block, 7)?;
    let bytes = block.split_off(..length)?;
    if is_huffman { huffman::decode(bytes).map(Bytes::from) } else { Some(Bytes::copy_from_slice(bytes)) }
}
