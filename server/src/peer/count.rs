//! Bounds a frame's decoded size before decoding it.
//!
//! An empty message takes two bytes on the wire and two hundred in memory, so a crafted 40 MiB frame would decode to
//! gigabytes. Real messages and entries take at least about ten bytes each.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::WireError;

/// Maximum messages, entries and lease queries per frame. `wire` sends frames of about 1 MiB, which hold at most half
/// this many.
const MAX_PARTS: usize = 1 << 18;

/// The message type being scanned.
#[derive(Clone, Copy)]
enum Level {
    Frame,
    Messages,
    Message,
    /// Lease queries or responses.
    List,
}

impl Level {
    /// Returns whether a field counts, and its type if it must be scanned too. The tags are from `peer.proto`.
    fn field(self, tag: u32) -> (bool, Option<Self>) {
        match (self, tag) {
            (Self::Frame, 1) => (false, Some(Self::Messages)),
            (Self::Messages, 1) => (true, Some(Self::Message)),
            (Self::Message, 7) | (Self::List, 1) => (true, None),
            (Self::Message, 17 | 18) => (false, Some(Self::List)),
            _ => (false, None),
        }
    }
}

/// # Errors
/// Fails if the frame is malformed or has too many parts.
pub(super) fn within_bounds(frame: &[u8]) -> Result<(), WireError> {
    count(frame, Level::Frame, &mut 0)
}

fn count(mut bytes: &[u8], level: Level, parts: &mut usize) -> Result<(), WireError> {
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
            continue;
        }
        let len = usize::try_from(decode_varint(&mut bytes)?).unwrap_or(usize::MAX);
        let (inner, rest) = bytes.split_at_checked(len).ok_or(WireError::Unexpected("truncated field"))?;
        let (counts, inside) = level.field(tag);
        *parts += usize::from(counts);
        if *parts > MAX_PARTS {
            return Err(WireError::Unexpected("too many elements in a frame"));
        }
        if let Some(inside) = inside {
            count(inner, inside, parts)?;
        }
        bytes = rest;
    }
    Ok(())
}
