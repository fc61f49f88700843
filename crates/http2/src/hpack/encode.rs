//! Encodes header blocks. Only the two fields in every gRPC response are indexed; others are rare and sent as literals.
//!
//! An *indexed* field is sent in full once, which adds it to the client's dynamic table. Later blocks send only its
//! position in that table. Section numbers refer to RFC 7541.

use http::{HeaderMap, StatusCode};

use super::{FIRST_DYNAMIC, TABLE_BYTES, field::is_connection_specific};

const COMMON: [(&str, &[u8]); 2] = [("content-type", b"application/grpc"), ("grpc-status", b"0")];
/// `:status: 200` in the static table.
const STATUS_OK: usize = 8;

pub(crate) enum Encoder {
    /// Which of [`COMMON`] are in the client's table, newest first.
    Indexing(Vec<usize>),
    /// The client requested a smaller table. The next block must set the size to 0.
    Shrinking,
    /// The table's size is 0, so no field is added to it any more.
    Plain,
}

impl Encoder {
    pub(crate) fn new() -> Self {
        Self::Indexing(Vec::new())
    }

    /// Applies the client's `SETTINGS_HEADER_TABLE_SIZE`. Any size below [`TABLE_BYTES`] ends indexing for good.
    pub(crate) fn limit(&mut self, bytes: u32) {
        if (bytes as usize) < TABLE_BYTES {
            *self = Self::Shrinking;
        }
    }

    /// Appends one block. Trailers have no status.
    pub(crate) fn encode(&mut self, status: Option<StatusCode>, fields: &HeaderMap, out: &mut Vec<u8>) {
        if matches!(self, Self::Shrinking) {
            // A table size update to 0 (section 6.3).
            integer(0x20, 5, 0, out);
            *self = Self::Plain;
        }
        match status {
            Some(StatusCode::OK) => integer(0x80, 7, STATUS_OK, out),
            Some(other) => self.field(":status", other.as_str().as_bytes(), out),
            None => {}
        }
        for (name, value) in fields.iter().filter(|(name, _)| !is_connection_specific(name)) {
            self.field(name.as_str(), value.as_bytes(), out);
        }
    }

    fn field(&mut self, name: &str, value: &[u8], out: &mut Vec<u8>) {
        match (self, COMMON.iter().position(|common| *common == (name, value))) {
            (Self::Indexing(table), Some(common)) => {
                if let Some(age) = table.iter().position(|entry| *entry == common) {
                    // The client's table has the field, so its index is enough (section 6.1).
                    return integer(0x80, 7, FIRST_DYNAMIC + age, out);
                }
                // A literal that the client adds to its table (section 6.2.1).
                table.insert(0, common);
                out.push(0x40);
            }
            // A literal that leaves the table unchanged (section 6.2.2).
            _ => out.push(0),
        }
        for string in [name.as_bytes(), value] {
            integer(0, 7, string.len(), out);
            out.extend_from_slice(string);
        }
    }
}

/// Encodes an integer with a `bits`-bit prefix after `pattern` (section 5.1).
pub(super) fn integer(pattern: u8, bits: u32, value: usize, out: &mut Vec<u8>) {
    let full = (1 << bits) - 1;
    out.push(pattern | value.min(full) as u8);
    let Some(mut rest) = value.checked_sub(full) else { return };
    while rest >= 0x80 {
        out.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}
