//! One pass over a whole family, for who hands the store on.
//!
//! A scan is made for what clients ask: it reads a block at a time and keeps it in the cache. For a store that is larger than the
//! kernel's cache that is a wait for the disk every 16 KiB, and it pushes out what clients do ask for.

use self_cell::self_cell;

use super::{Cursor, Family, Read, Seen, View};

/// A cursor keeps the memtables and files of its time from going, so after so many bytes a new one takes its place.
pub(super) const RENEWED_BYTES: usize = 16 << 20;

self_cell!(
    /// A cursor, and the view that it walks.
    struct Held {
        owner: View,
        #[not_covariant]
        dependent: Cursor,
    }
);

/// Walks a family of a view in key order to its end. It borrows nothing, so it can be kept from one piece of work to the next;
/// meanwhile it holds the memtables and files that there were up to 16 MiB ago.
pub struct Sweep {
    held: Held,
    family: Family,
    passed: usize,
}

impl Sweep {
    /// At the first entry whose encoded key is at or above `from`.
    #[must_use]
    pub fn new(view: View, family: Family, from: &[u8]) -> Self {
        let held = Held::new(view, |view| match &*view.seen {
            Seen::Rocks(rocks) => Cursor::rocks(rocks.sweep(family, from)),
            Seen::Memory(_) => view.scan(family, from, None),
        });
        Self { held, family, passed: 0 }
    }

    /// The encoded key and the value where it stands; none at the end.
    #[must_use]
    pub fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.held.with_dependent(|_, cursor| cursor.valid().then(|| (cursor.key(), cursor.value())))
    }

    /// Moves to the next entry, if it stands on one.
    pub fn advance(&mut self) {
        let Some((key, value)) = self.entry() else { return };
        let passed = self.passed + key.len() + value.len();
        if passed < RENEWED_BYTES {
            self.passed = passed;
            self.held.with_dependent_mut(|_, cursor| cursor.next());
        } else {
            *self = Self::new(self.held.borrow_owner().clone(), self.family, &[key, &[0]].concat());
        }
    }
}
