//! The memory for one part of an upload.

use std::io;

use bytes::Bytes;
use memmap2::MmapMut;

/// Each part has its own anonymous mapping, which goes back to the operating system when the part is stored. On the heap,
/// small allocations between the chunks would keep that memory resident, and a little more after each backup.
pub(super) struct PartBuffer {
    capacity: usize,
    /// `None` while the part is empty.
    memory: Option<MmapMut>,
    len: usize,
}

impl PartBuffer {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, memory: None, len: 0 }
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.len == self.capacity
    }

    /// Moves as much from the start of `bytes` as fits.
    pub(super) fn fill_from(&mut self, bytes: &mut Bytes) -> io::Result<()> {
        let memory = match &mut self.memory {
            Some(memory) => memory,
            None => self.memory.insert(MmapMut::map_anon(self.capacity)?),
        };
        let moved = bytes.split_to(bytes.len().min(self.capacity - self.len));
        memory[self.len..][..moved.len()].copy_from_slice(&moved);
        self.len += moved.len();
        Ok(())
    }

    /// Returns the part, and starts the next.
    pub(super) fn take(&mut self) -> Bytes {
        let len = std::mem::take(&mut self.len);
        self.memory.take().map_or_else(Bytes::new, |memory| Bytes::from_owner(memory).slice(..len))
    }
}
