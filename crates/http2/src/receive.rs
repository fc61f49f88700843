//! Reassembles frames from a byte stream and dispatches them to the connection.

use http::Request;

use crate::{
    Incoming,
    connection::Connection,
    error::{Code, Result, require},
    frame::{self, HEAD_BYTES, Head, MAX_PAYLOAD, MAX_U31, PREFACE, flag, kind, setting},
    hpack::Decoder,
    request::Fields,
    stream::ResponseFuture,
};

/// Extra frames allowed per header block, beyond those needed for the maximum size (CVE-2024-27316).
const SPARE_FRAMES: usize = 5;
/// The priority fields are four bytes for a stream ID, and one for a weight.
const PRIORITY_BYTES: usize = 5;
/// A frame's length field has 24 bits.
const FRAME_LENGTH_END: usize = 1 << 24;

pub(crate) struct Receiver<F, R: ResponseFuture> {
    pub(crate) connection: Connection<F, R>,
    /// The part of the preface not yet received.
    preface: &'static [u8],
    has_settings: bool,
    /// An incomplete frame.
    partial: Vec<u8>,
    unfinished_block: Option<Block>,
    decoder: Decoder,
}

/// A header block that spans a HEADERS frame, `first`, and CONTINUATION frames.
struct Block {
    first: Head,
    bytes: Vec<u8>,
    frames: usize,
}

impl<F: Fn(Request<Incoming>) -> R, R: ResponseFuture> Receiver<F, R> {
    pub(crate) fn new(connection: Connection<F, R>) -> Self {
        Self {
            connection,
            preface: PREFACE,
            has_settings: false,
            partial: Vec::new(),
            unfinished_block: None,
            decoder: Decoder::new(),
        }
    }

    /// Processes input. Must not be called again after an error.
    pub(crate) fn receive(&mut self, mut bytes: &[u8]) -> Result<()> {
        // The preface may arrive in pieces. Once it is complete, `expected` and `received` are empty.
        let preface_part = ..self.preface.len().min(bytes.len());
        let expected = self.preface.split_off(preface_part);
        let received = bytes.split_off(preface_part);
        require(expected == received, Code::Protocol, "invalid connection preface")?;

        let former_window = self.connection.out.initial_window;
        while !bytes.is_empty() {
            if self.partial.is_empty()
                && let Some(whole) = bytes.split_off(..needed_bytes(bytes)?)
            {
                self.handle_frame(whole)?;
                continue;
            }

            // Only a frame that spans reads is copied.
            let missing_bytes = needed_bytes(&self.partial)? - self.partial.len();
            let (more, rest) = bytes.split_at(bytes.len().min(missing_bytes));
            self.partial.extend_from_slice(more);
            bytes = rest;
            if self.partial.len() == needed_bytes(&self.partial)? {
                let whole = std::mem::take(&mut self.partial);
                self.handle_frame(&whole)?;
            }
        }

        // A larger initial window applies to the open streams too. Updating them visits every stream, so it is done
        // once per read, and not for each SETTINGS frame.
        if self.connection.out.initial_window > former_window { self.connection.grow_stream_windows() } else { Ok(()) }
    }

    fn handle_frame(&mut self, whole: &[u8]) -> Result<()> {
        let head = Head::read(whole).expect("the frame is complete");
        let payload = &whole[HEAD_BYTES..];

        self.has_settings |= head.kind == kind::SETTINGS;
        require(self.has_settings, Code::Protocol, "expected SETTINGS after the preface")?;
        if let Some(block) = self.unfinished_block.take() {
            let continues = head.kind == kind::CONTINUATION && head.stream == block.first.stream;
            require(continues, Code::Protocol, "expected CONTINUATION")?;
            return self.handle_continuation(block, head, payload);
        }

        let connection = &mut self.connection;
        match head.kind {
            kind::DATA => {
                connection.data(head.stream, head.unpadded(payload)?, head.length, head.has(flag::END_STREAM))?
            }
            kind::HEADERS => self.handle_headers(head, head.unpadded(payload)?)?,
            kind::CONTINUATION => require(false, Code::Protocol, "unexpected CONTINUATION")?,
            kind::PRIORITY => _ = skip_priority(head, payload)?,
            kind::RST_STREAM => connection.cancel(head.stream)?,
            kind::SETTINGS if !head.has(flag::ACK) => self.handle_settings(payload)?,
            kind::PING if head.has(flag::ACK) => connection.pong(payload),
            kind::PING => connection.ping(payload),
            kind::WINDOW_UPDATE => connection.grant(head.stream, frame::read_u31(payload))?,
            // Ignore GOAWAY (the client will close the connection) and unknown frame types (RFC 9113, 5.5).
            _ => {}
        }
        Ok(())
    }

    fn handle_headers(&mut self, head: Head, payload: &[u8]) -> Result<()> {
        let bytes = if head.has(flag::PRIORITY) { skip_priority(head, payload)? } else { payload };
        if head.has(flag::END_HEADERS) {
            return self.handle_block(head, bytes);
        }
        self.handle_continuation(Block { first: head, bytes: Vec::new(), frames: 0 }, head, bytes)
    }

    fn handle_continuation(&mut self, mut block: Block, head: Head, bytes: &[u8]) -> Result<()> {
        block.frames += 1;
        let max = self.connection.limits.header_bytes as usize / MAX_PAYLOAD + SPARE_FRAMES;
        require(block.frames <= max, Code::EnhanceYourCalm, "too_many_continuations")?;
        block.bytes.extend_from_slice(bytes);
        if head.has(flag::END_HEADERS) {
            return self.handle_block(block.first, &block.bytes);
        }
        self.unfinished_block = Some(block);
        Ok(())
    }

    /// Decodes a header block, even for a rejected stream, because it may change HPACK's dynamic table.
    fn handle_block(&mut self, first: Head, bytes: &[u8]) -> Result<()> {
        let mut fields = Fields::new(self.connection.limits.header_bytes);
        let decoded = self.decoder.decode(bytes, |field| fields.add(field));
        require(decoded.is_some(), Code::Compression, "header block is malformed or too large")?;
        self.connection.headers(first.stream, fields, first.has(flag::END_STREAM))
    }

    /// RFC 9113, 6.5.2.
    fn handle_settings(&mut self, payload: &[u8]) -> Result<()> {
        let out = &mut self.connection.out;
        // A setting is a 16-bit identifier and a 32-bit value.
        for &[id_high, id_low, value @ ..] in payload.as_chunks::<6>().0 {
            let value = u32::from_be_bytes(value);
            match u16::from_be_bytes([id_high, id_low]) {
                setting::HEADER_TABLE_SIZE => out.encoder.limit(value),
                setting::ENABLE_PUSH => require(value <= 1, Code::Protocol, "invalid SETTINGS_ENABLE_PUSH")?,
                setting::INITIAL_WINDOW_SIZE => {
                    require(value <= MAX_U31, Code::FlowControl, "flow-control window is too large")?;
                    out.initial_window = value.into();
                }
                setting::MAX_FRAME_SIZE => {
                    require(
                        (MAX_PAYLOAD..FRAME_LENGTH_END).contains(&(value as usize)),
                        Code::Protocol,
                        "invalid SETTINGS_MAX_FRAME_SIZE",
                    )?;
                }
                _ => {}
            }
        }
        out.frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }
}

/// Validates the header and returns the frame's total size. Returns the header size if the header is incomplete.
fn needed_bytes(beginning: &[u8]) -> Result<usize> {
    Head::read(beginning).map_or(Ok(HEAD_BYTES), |head| head.check().map(|()| HEAD_BYTES + head.length))
}

/// Validates and skips the priority fields.
fn skip_priority(head: Head, payload: &[u8]) -> Result<&[u8]> {
    require(payload.len() >= PRIORITY_BYTES, Code::FrameSize, "truncated priority fields")?;
    require(frame::read_u31(payload) != head.stream, Code::Protocol, "stream depends on itself")?;
    Ok(&payload[PRIORITY_BYTES..])
}
