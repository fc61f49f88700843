//! A connection's write buffer and send window.
//!
//! The connection and its streams append encoded frames to one [`Output`]. The driver writes [`Output::unwritten`] to
//! the socket, and reports its progress with [`Output::advance`].
//!
//! An idle connection keeps only a small buffer. For a large response it takes a large buffer from a shared pool, and
//! returns that buffer once everything is written.

use std::sync::{Mutex, MutexGuard, PoisonError};

use http::{HeaderMap, StatusCode};

use crate::{
    error::Code,
    frame::{HEAD_BYTES, Head, MAX_PAYLOAD, PING_PAYLOAD_BYTES, flag, kind},
    hpack::Encoder,
    window,
};

/// Body data fills the buffer up to this size, which amortizes the cost of a write.
const BUFFER_BYTES: usize = 128 << 10;
/// Only replies to client frames fill the buffer past `BUFFER_BYTES`. At this size, reading stops.
const BACKPRESSURE_BYTES: usize = BUFFER_BYTES + (64 << 10);
/// Buffer capacity kept once all output is written. Small, because idle connections are numerous.
const RETAINED_BYTES: usize = 4 << 10;

/// When body data would take the output past this size, the output moves to a large buffer.
const ENLARGE_ABOVE_BYTES: usize = 2 * RETAINED_BYTES;

const MAX_SPARE_BUFFERS: usize = 16;

/// The pool of empty buffers of [`BACKPRESSURE_BYTES`]. If they were freed instead, the allocator would cache the
/// memory separately for each thread.
fn spare_buffers() -> MutexGuard<'static, Vec<Vec<u8>>> {
    static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Output {
    bytes: Vec<u8>,
    /// Length of the prefix of `bytes` already written to the socket.
    written: usize,
    pub(crate) encoder: Encoder,
    /// The connection's send window.
    pub(crate) window: i64,
    /// Each stream's send window before its own updates.
    pub(crate) initial_window: i64,
}

impl Output {
    pub(crate) fn new() -> Self {
        let window = window::INITIAL.into();
        Self { bytes: Vec::new(), written: 0, encoder: Encoder::new(), window, initial_window: window }
    }

    pub(crate) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.bytes.extend_from_slice(&Head { length: payload.len(), kind, flags, stream }.bytes());
        self.bytes.extend_from_slice(payload);
    }

    pub(crate) fn reset(&mut self, stream: u32, code: Code) {
        self.frame(kind::RST_STREAM, 0, stream, &(code as u32).to_be_bytes());
    }

    /// Lets the client send `bytes` more. `None` means that no update is due, and adds no frame.
    pub(crate) fn window_update(&mut self, stream: u32, bytes: Option<u32>) {
        if let Some(bytes) = bytes {
            self.frame(kind::WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
        }
    }

    pub(crate) fn go_away(&mut self, last_stream: u32, code: Code, reason: &str) {
        let payload = [&last_stream.to_be_bytes(), &(code as u32).to_be_bytes(), reason.as_bytes()].concat();
        self.frame(kind::GOAWAY, 0, 0, &payload);
    }

    /// Trailers are headers that have no status and end the stream.
    pub(crate) fn trailers(&mut self, stream: u32, fields: &HeaderMap) {
        self.headers(stream, None, fields, true);
    }

    /// Adds a header block. `ends` makes it the end of the stream.
    pub(crate) fn headers(&mut self, stream: u32, status: Option<StatusCode>, fields: &HeaderMap, ends: bool) {
        // Encode in place, after space for the frame header, which needs the length.
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; HEAD_BYTES]);
        self.encoder.encode(status, fields, &mut self.bytes);

        // The first frame keeps as much as fits. The rest follows in CONTINUATION frames.
        let length = (self.bytes.len() - start - HEAD_BYTES).min(MAX_PAYLOAD);
        let rest = self.bytes.split_off(start + HEAD_BYTES + length);
        let flags = flag_if(ends, flag::END_STREAM) | flag_if(rest.is_empty(), flag::END_HEADERS);
        self.bytes[start..][..HEAD_BYTES].copy_from_slice(&Head { length, kind: kind::HEADERS, flags, stream }.bytes());
        let mut chunks = rest.chunks(MAX_PAYLOAD);
        while let Some(chunk) = chunks.next() {
            self.frame(kind::CONTINUATION, flag_if(chunks.len() == 0, flag::END_HEADERS), stream, chunk);
        }
    }

    /// Bytes of bodies that may be added now.
    pub(crate) fn remaining_capacity(&self) -> usize {
        BUFFER_BYTES.saturating_sub(self.bytes.len()).min(usize::try_from(self.window).unwrap_or(0))
    }

    /// Adds DATA frames. Empty `data` adds none, and so cannot end the stream.
    pub(crate) fn data(&mut self, stream: u32, data: &[u8], ends: bool) {
        self.window -= data.len() as i64;
        let has_small_buffer = self.bytes.capacity() < BACKPRESSURE_BYTES;
        if has_small_buffer && self.bytes.len() + data.len() > ENLARGE_ABOVE_BYTES {
            self.enlarge();
        }

        let mut chunks = data.chunks(MAX_PAYLOAD);
        while let Some(chunk) = chunks.next() {
            self.frame(kind::DATA, flag_if(ends && chunks.len() == 0, flag::END_STREAM), stream, chunk);
        }
    }

    pub(crate) fn is_backed_up(&self) -> bool {
        self.bytes.len() >= BACKPRESSURE_BYTES
    }

    pub(crate) fn unwritten(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    /// Returns whether the buffer holds only one PING acknowledgement.
    pub(crate) fn is_lone_pong(&self) -> bool {
        let is_pong = |head: Head| head.kind == kind::PING && head.has(flag::ACK);
        self.written == 0
            && self.bytes.len() == HEAD_BYTES + PING_PAYLOAD_BYTES
            && Head::read(&self.bytes).is_some_and(is_pong)
    }

    /// Records that the socket has accepted `written` more bytes.
    pub(crate) fn advance(&mut self, written: usize) {
        self.written += written;
        if self.written == self.bytes.len() {
            self.written = 0;
            self.bytes.clear();
            if self.bytes.capacity() > RETAINED_BYTES {
                self.shrink();
            }
        }
    }

    /// Moves the output to a large buffer, from the pool if possible.
    fn enlarge(&mut self) {
        let mut large = spare_buffers().pop().unwrap_or_default();
        large.reserve_exact(BACKPRESSURE_BYTES);
        large.extend_from_slice(&self.bytes);
        self.bytes = large;
    }

    /// Replaces the buffer, which must be empty, with a small one, and offers the large one to the pool.
    fn shrink(&mut self) {
        let large = std::mem::replace(&mut self.bytes, Vec::with_capacity(RETAINED_BYTES));
        if large.capacity() == BACKPRESSURE_BYTES {
            let mut spare = spare_buffers();
            if spare.len() < MAX_SPARE_BUFFERS {
                spare.push(large);
            }
        }
    }
}

fn flag_if(set: bool, flag: u8) -> u8 {
    if set { flag } else { 0 }
}
