//! A connection's unsent bytes. Large bodies are not copied, because other connections may be sending them too.
//!
//! The bytes are sent in this order: the first buffer of `bodies`, its body, the next buffer, its body, and so on, and
//! finally `tail`. New bytes always go to `tail`.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};

use super::buffer::{Buffer, FULL_BYTES};
use crate::codec::Writer;

#[derive(Default)]
pub(super) struct Output {
    /// Each large body, paired with a buffer of the bytes to send before it. The list stays short, because a connection
    /// starts no request while its output is full.
    bodies: VecDeque<(Buffer, Bytes)>,
    tail: Buffer,
}

impl Output {
    /// Returns the next bytes to send. Is empty only if there are none.
    pub(super) fn chunk(&self) -> &[u8] {
        match self.bodies.front() {
            Some((before, body)) if before.bytes().is_empty() => body,
            Some((before, _)) => before.bytes(),
            None => self.tail.bytes(),
        }
    }

    /// Discards the start of [`Self::chunk`].
    pub(super) fn consume(&mut self, count: usize) {
        match self.bodies.front_mut() {
            Some((before, body)) if before.bytes().is_empty() => body.advance(count),
            Some((before, _)) => before.consume(count),
            None => self.tail.consume(count),
        }
        self.bodies.pop_front_if(|(before, body)| before.bytes().is_empty() && body.is_empty());
    }

    /// Returns the size without the bodies, which carry their own charge.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.tail.bytes().len() + self.bodies.iter().map(|(before, _)| before.bytes().len()).sum::<usize>()
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.buffered_bytes() + self.bodies.iter().map(|(_, body)| body.len()).sum::<usize>()
    }

    pub(super) fn is_full(&self) -> bool {
        self.total_bytes() >= FULL_BYTES
    }

    pub(super) fn writer(&mut self) -> Writer<'_> {
        self.tail.writer()
    }

    pub(super) fn append_body(&mut self, body: Bytes) {
        if body.len() < super::large::LARGE_BYTES {
            self.writer().raw(&body);
        } else {
            self.bodies.push_back((std::mem::take(&mut self.tail), body));
        }
    }
}
