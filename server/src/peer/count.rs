//! Bounds a frame's decoded size before decoding it.
//!
//! An empty message takes two bytes on the wire and two hundred in memory, so a crafted 40 MiB frame would decode to
//! gigabytes. Real messages and entries take at least about ten bytes each.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::{WireError, wire::MAX_HELLO};

/// Maximum messages, entries and lease queries per frame. `wire` sends frames of about 1 MiB, which hold at most half
/// this many.
const MAX_PARTS: usize = 1 << 18;

// Field tags from `peer.proto`, named after their message type and field.
const FRAME_MESSAGES: u32 = 1;
const FRAME_ROSTER: u32 = 7;
const MESSAGE_ENTRIES: u32 = 7;
const MESSAGE_LEASE_ASKS: u32 = 17;
const MESSAGE_LEASE_ANSWERS: u32 = 18;
/// The only field of `Messages`, `LeaseAsks` and `LeaseAnswers`.
const LIST_ELEMENT: u32 = 1;

/// The protobuf type being scanned. Each is nested in the one before it.
#[derive(Clone, Copy)]
enum Level {
    Frame,
    Messages,
    Message,
    /// Lease queries or responses.
    LeaseList,
}

impl Level {
    /// Returns whether this field counts towards [`MAX_PARTS`].
    fn is_part(self, tag: u32) -> bool {
        matches!((self, tag), (Self::Messages | Self::LeaseList, LIST_ELEMENT) | (Self::Message, MESSAGE_ENTRIES))
    }

    /// Returns this field's type, if the field can contain further parts.
    fn nested(self, tag: u32) -> Option<Self> {
        match (self, tag) {
            (Self::Frame, FRAME_MESSAGES) => Some(Self::Messages),
            (Self::Messages, LIST_ELEMENT) => Some(Self::Message),
            (Self::Message, MESSAGE_LEASE_ASKS | MESSAGE_LEASE_ANSWERS) => Some(Self::LeaseList),
            _ => None,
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

        // A roster lists the same addresses as a join response.
        if matches!((level, tag), (Level::Frame, FRAME_ROSTER)) && len > MAX_HELLO {
            return Err(WireError::TooLong(len));
        }
        *parts += usize::from(level.is_part(tag));
        if *parts > MAX_PARTS {
            return Err(WireError::Unexpected("too many elements in a frame"));
        }
        if let Some(inside) = level.nested(tag) {
            count(inner, inside, parts)?;
        }
        bytes = rest;
    }
    Ok(())
}
