//! Shares the chunks of large responses between threads.
//!
//! mimalloc keeps a page of 512 KiB for each size above 10 KiB that a thread has recently allocated.
//! Reusing chunks makes memory follow the number of responses in progress instead of the number of threads.

use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use conclave_storage::sync::lock;

/// Enough to fill several DATA frames.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
const MAX_SPARE_CHUNKS: usize = 64;

static SPARE: Mutex<Vec<BytesMut>> = Mutex::new(Vec::new());

/// Returns an empty buffer. Only those of [`CHUNK_BYTES`] are shared.
pub(super) fn take(capacity: usize) -> BytesMut {
    let spare = if capacity == CHUNK_BYTES { lock(&SPARE).pop() } else { None };
    spare.unwrap_or_else(|| BytesMut::with_capacity(capacity))
}

/// Freezes a buffer from [`take`], which can be taken again once the result is dropped.
pub(super) fn freeze(chunk: BytesMut) -> Bytes {
    if chunk.capacity() == CHUNK_BYTES { Bytes::from_owner(Pooled(chunk)) } else { chunk.freeze() }
}

struct Pooled(BytesMut);

impl AsRef<[u8]> for Pooled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        let mut spare = lock(&SPARE);
        if spare.len() < MAX_SPARE_CHUNKS {
            self.0.clear();
            spare.push(std::mem::take(&mut self.0));
        }
    }
}
