//! A cursor that iterates over a family in key order, for either engine or a batch.

use super::{backend::BoxedCursor, writes};

/// Points at an entry while [`Cursor::valid`]. Borrowed keys and values last until it moves.
pub struct Cursor<'a>(Inner<'a>);

enum Inner<'a> {
    Raw(BoxedCursor<'a>),
    Merged(Box<Merged<'a>>),
}

impl<'a> Cursor<'a> {
    pub(super) fn new(cursor: BoxedCursor<'a>) -> Self {
        Self(Inner::Raw(cursor))
    }

    /// Returns a cursor over `base` as changed by `overlay`, a batch's uncommitted writes, in which a value of `None`
    /// is a deletion. Both must have the same bounds.
    pub(super) fn merged(base: Cursor<'a>, overlay: writes::Range<'a>) -> Self {
        let mut merged = Merged { base, overlay, head: None };
        merged.settle();
        Self(Inner::Merged(Box::new(merged)))
    }

    /// Returns whether the cursor points at an entry. Once false, it stays false.
    #[must_use]
    #[inline]
    pub fn valid(&self) -> bool {
        match &self.0 {
            Inner::Raw(cursor) => cursor.valid(),
            Inner::Merged(cursor) => cursor.head.is_some() || cursor.base.valid(),
        }
    }

    /// The encoded key; see [`super::Key::decode`].
    ///
    /// # Panics
    /// If the cursor is not valid.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        match &self.0 {
            Inner::Raw(cursor) => cursor.key(),
            Inner::Merged(cursor) => cursor.head.as_ref().map_or_else(|| cursor.base.key(), |(key, _)| key),
        }
    }

    /// The value.
    ///
    /// # Panics
    /// If the cursor is not valid.
    #[must_use]
    #[inline]
    pub fn value(&self) -> &[u8] {
        match &self.0 {
            Inner::Raw(cursor) => cursor.value(),
            Inner::Merged(cursor) => cursor.head.as_ref().map_or_else(|| cursor.base.value(), |(_, value)| value),
        }
    }

    /// Moves to the next entry.
    #[inline]
    pub fn next(&mut self) {
        match &mut self.0 {
            Inner::Raw(cursor) => cursor.next(),
            Inner::Merged(cursor) => cursor.next(),
        }
    }

    /// Moves forward to the first entry at or above `key` that is within the cursor's bounds; never backward.
    pub fn seek(&mut self, key: &[u8]) {
        if !self.valid() || self.key() >= key {
            return;
        }
        match &mut self.0 {
            Inner::Raw(cursor) => cursor.seek(key),
            Inner::Merged(cursor) => cursor.seek(key),
        }
    }
}

/// Merges an overlay into a base cursor. `head` is the overlay's next put if that sorts at or before the base's entry;
/// otherwise the base's entry is current.
struct Merged<'a> {
    base: Cursor<'a>,
    overlay: writes::Range<'a>,
    head: Option<(&'a [u8], &'a [u8])>,
}

impl<'a> Merged<'a> {
    /// Moves to the smallest live entry of either side. Each iteration returns or advances a side.
    fn settle(&mut self) {
        self.head = None;
        loop {
            let Some((key, value)) = self.overlay.clone().next() else { return };
            if self.base.valid() && self.base.key() < key.as_slice() {
                return;
            }
            // The overlay's put or delete hides the base's entry for the same key.
            if self.base.valid() && self.base.key() == key.as_slice() {
                self.base.next();
            }
            self.overlay.next();
            if let Some(value) = value {
                self.head = Some((key, value));
                return;
            }
        }
    }

    fn next(&mut self) {
        if self.head.is_none() {
            self.base.next();
        }
        self.settle();
    }

    fn seek(&mut self, to: &[u8]) {
        self.base.seek(to);
        while self.overlay.clone().next().is_some_and(|(key, _)| key.as_slice() < to) {
            self.overlay.next();
        }
        self.settle();
    }
}
