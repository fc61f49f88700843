//! Frame layout and stateless validation (RFC 9113, 4 and 6).

use crate::error::{Code, Result, require};

/// The client connection preface (RFC 9113, 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header in bytes.
pub(crate) const HEAD_BYTES: usize = 9;
pub(crate) const PING_PAYLOAD_BYTES: usize = 8;
/// The payload size that all peers must accept, and this server's limit in both directions.
pub(crate) const MAX_PAYLOAD: usize = 16_384;
/// Stream identifiers and windows have 31 bits.
pub(crate) const MAX_U31: u32 = u32::MAX >> 1;

pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const PRIORITY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

pub(crate) mod flag {
    pub(crate) const END_STREAM: u8 = 0x01;
    pub(crate) const ACK: u8 = 0x01;
    pub(crate) const END_HEADERS: u8 = 0x04;
    pub(crate) const PADDED: u8 = 0x08;
    pub(crate) const PRIORITY: u8 = 0x20;
}

pub(crate) mod setting {
    pub(crate) const HEADER_TABLE_SIZE: u16 = 1;
    pub(crate) const ENABLE_PUSH: u16 = 2;
    pub(crate) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(crate) const MAX_FRAME_SIZE: u16 = 5;
    pub(crate) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    pub(crate) length: usize,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
}

impl Head {
    /// Parses a frame header, or returns `None` if it is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD_BYTES>()?;
        Some(Self { length: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream: read_u31(&stream) })
    }

    pub(crate) fn bytes(self) -> [u8; HEAD_BYTES] {
        let [.., a, b, c] = self.length.to_be_bytes();
        let [d, e, f, g] = self.stream.to_be_bytes();
        [a, b, c, self.kind, self.flags, d, e, f, g]
    }

    pub(crate) fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Whether a client may send a frame of this kind and length on this stream.
    pub(crate) fn check(self) -> Result<()> {
        let has_stream = self.stream != 0;
        let length = self.length;
        let (is_stream_valid, is_length_valid) = match self.kind {
            kind::DATA | kind::HEADERS | kind::CONTINUATION => (has_stream, true),
            kind::PRIORITY => (has_stream, length == 5),
            kind::RST_STREAM => (has_stream, length == 4),
            kind::SETTINGS if self.has(flag::ACK) => (!has_stream, length == 0),
            kind::SETTINGS => (!has_stream, length.is_multiple_of(6)),
            kind::PUSH_PROMISE => (false, true),
            kind::PING => (!has_stream, length == PING_PAYLOAD_BYTES),
            kind::GOAWAY => (!has_stream, length >= 8),
            kind::WINDOW_UPDATE => (true, length == 4),
            _ => (true, true),
        };
        require(is_stream_valid, Code::Protocol, "frame type is not allowed on this stream")?;
        require(is_length_valid && length <= MAX_PAYLOAD, Code::FrameSize, "invalid frame size")
    }

    /// Strips the padding from a DATA or HEADERS payload.
    pub(crate) fn unpadded(self, payload: &[u8]) -> Result<&[u8]> {
        if !self.has(flag::PADDED) {
            return Ok(payload);
        }
        let padding = payload.first().map_or(0, |padding| usize::from(*padding));
        require(padding < payload.len(), Code::Protocol, "padding exceeds the frame length")?;
        Ok(&payload[1..payload.len() - padding])
    }
}

/// The 31 bits that a payload begins with.
pub(crate) fn read_u31(payload: &[u8]) -> u32 {
    u32::from_be_bytes(*payload.first_chunk().expect("its length was checked")) & MAX_U31
}
