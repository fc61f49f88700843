//! Inbound flow control (RFC 9113, 6.9).

/// The default window size.
pub(crate) const INITIAL: u32 = 65_535;

/// The receive window of a stream or connection.
pub(crate) struct Window {
    /// Bytes that the client may still send.
    open: usize,
    /// Bytes consumed but not yet returned to the client.
    freed: usize,
}

impl Window {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { open: bytes as usize, freed: 0 }
    }

    /// Deducts received bytes. Returns false if they exceed the window.
    pub(crate) fn admit(&mut self, bytes: usize) -> bool {
        let Some(remaining) = self.open.checked_sub(bytes) else { return false };
        self.open = remaining;
        true
    }

    pub(crate) fn free(&mut self, bytes: usize) {
        self.freed += bytes;
    }

    /// Returns the WINDOW_UPDATE increment to send, if any. The threshold shrinks with the window, so the client never
    /// waits for freed space.
    pub(crate) fn update(&mut self) -> Option<u32> {
        (self.freed > self.open / 2).then(|| {
            self.open += self.freed;
            u32::try_from(std::mem::take(&mut self.freed)).expect("released bytes never exceed received bytes")
        })
    }
}
