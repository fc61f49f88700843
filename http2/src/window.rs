//! Flow control of what comes in (RFC 9113, 6.9).

/// Every window, until somebody says otherwise.
pub(crate) const INITIAL: u32 = 65_535;

/// What a client may still send, to one stream or to all.
pub(crate) struct Window {
    open: usize,
    /// Read or dropped here, which the client does not know yet.
    freed: usize,
}

impl Window {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { open: bytes as usize, freed: 0 }
    }

    /// False: that is more than it may.
    pub(crate) fn admit(&mut self, bytes: usize) -> bool {
        self.open.checked_sub(bytes).map(|left| self.open = left).is_some()
    }

    pub(crate) fn free(&mut self, bytes: usize) {
        self.freed += bytes;
    }

    /// What the client is to be told now. The less it has left, the less is worth a frame, so it never waits for what is free.
    pub(crate) fn update(&mut self) -> Option<u32> {
        (self.freed > self.open / 2).then(|| {
            self.open += self.freed;
            u32::try_from(std::mem::take(&mut self.freed)).expect("no more is freed than was admitted")
        })
    }
}
