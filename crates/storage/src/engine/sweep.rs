//! A sequential pass over a whole family, for exporting the store.
//!
//! An ordinary scan reads and caches one block at a time. On a store larger than the page cache, it would wait for the
//! disk every 16 KiB and evict blocks that clients need.

use self_cell::self_cell;

use super::{Cursor, Family, View};

/// A cursor pins its memtables and files, so it is recreated after this many bytes.
pub const RENEWED_BYTES: usize = 16 << 20;

self_cell!(
    /// A cursor and the view that it reads.
    struct ViewCursor {
        owner: View,
        #[not_covariant]
        dependent: Cursor,
    }
);

/// Iterates over one family of a view in key order. It owns its view, so it can be kept between steps. It pins
/// memtables and files for at most 16 MiB of progress.
pub struct Sweep {
    cursor: ViewCursor,
    family: Family,
    /// The bytes that this cursor has stepped over.
    passed_bytes: usize,
}

impl Sweep {
    /// Starts at the first entry whose encoded key is at or above `from`.
    #[must_use]
    pub fn new(view: View, family: Family, from: &[u8]) -> Self {
        let cursor = ViewCursor::new(view, |view| Cursor::new(view.raw.sweep(family, from)));
        Self { cursor, family, passed_bytes: 0 }
    }

    /// Returns the current encoded key and value, or `None` at the end.
    #[must_use]
    pub fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.cursor.with_dependent(|_, cursor| cursor.valid().then(|| (cursor.key(), cursor.value())))
    }

    /// Moves to the next entry, unless at the end.
    pub fn advance(&mut self) {
        let Some((key, value)) = self.entry() else { return };
        let passed_bytes = self.passed_bytes + key.len() + value.len();
        if passed_bytes < RENEWED_BYTES {
            self.passed_bytes = passed_bytes;
            self.cursor.with_dependent_mut(|_, cursor| cursor.next());
        } else {
            // Continue with a new cursor. Appending a zero byte gives the next possible key.
            *self = Self::new(self.cursor.borrow_owner().clone(), self.family, &[key, &[0]].concat());
        }
    }
}
