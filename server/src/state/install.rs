//! The state is exchanged for the one in an archive, in pieces.
//!
//! The pieces fill another store, which takes the place of this one when it is whole: at once, and durably. Readers keep
//! the view that they have until then. A crash leaves the old state or the new one (`tests::install` enumerates them);
//! whoever finds the old one at a start, and a raft log that begins behind it, puts the archive in again.

use std::sync::Arc;

use bytes::Bytes;

use super::{apply::State, meta::Settled};
use crate::{
    alarm::Raised,
    auth,
    engine::{Family, Key, MetaKey, Read, Replacement, View},
    mutants::{self, Mutant},
    mvcc::{Position, ReadView},
    quotas::Prefixes,
    types::{LogIndex, Revision, Term},
};

/// Where a state stands, as its own records say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    pub index: LogIndex,
    pub term: Term,
    pub revision: Revision,
    pub compacted: Revision,
    /// Raft's membership as of the entry: opaque bytes.
    pub conf_state: Bytes,
}

impl Point {
    /// Of the value that lies under `meta` as the applied index; None if it cannot be read.
    #[must_use]
    pub fn of_value(value: &Bytes) -> Option<Self> {
        let settled = Settled::decode(value)?;
        Some(Self {
            index: settled.applied,
            term: settled.term,
            revision: settled.position.revision,
            compacted: settled.position.compacted,
            conf_state: settled.conf_state,
        })
    }

    /// That value, for a state that remembers no request.
    #[must_use]
    pub fn into_value(self) -> Bytes {
        let Self { index: applied, term, revision, compacted, conf_state } = self;
        Settled { applied, term, position: Position { revision, compacted }, conf_state, ..Settled::fresh() }.encode()
    }

    /// Of a view that shows the state after a whole entry; None if it shows anything else.
    #[must_use]
    pub fn of_view(view: &View) -> Option<Self> {
        let in_pieces = view.get(&Key::Meta(MetaKey::Resume)).is_some();
        let value = view.get(&Key::Meta(MetaKey::Applied)).filter(|_| !in_pieces)?;
        Self::of_value(&value)
    }
}

/// An archive of which another store is being made.
pub(super) struct Installing {
    index: LogIndex,
    term: Term,
    /// The value of the applied index, once it came.
    applied: Option<Bytes>,
    store: Replacement,
}

impl State {
    /// Begins another store, for the state after entry (`index`, `term`). From here on only [`State::install_piece`] and
    /// [`State::install_end`] may be called, or this again.
    ///
    /// # Panics
    /// If the state is as new already: nothing that was applied is ever taken back.
    pub fn install_begin(&mut self, index: LogIndex, term: Term) {
        assert!(index > self.settled.applied, "a state is only exchanged for a later one");
        self.installing = Some(Installing { index, term, applied: None, store: self.engine.replacement() });
    }

    /// Writes records, which rise by family and key over all pieces.
    ///
    /// # Panics
    /// If it was not begun, or the records are not of this program's format: they were checked when they came.
    pub fn install_piece<'r>(&mut self, records: impl Iterator<Item = (Family, &'r [u8], Bytes)>) {
        let Installing { applied, store, .. } = self.installing.as_mut().expect("a piece follows a beginning");
        for (family, key, value) in records {
            let key = Key::decode(family, key).expect("an archive was checked before it is put in");
            if key == Key::Meta(MetaKey::Applied) {
                *applied = Some(value.clone());
            }
            store.add(&key, value);
        }
    }

    /// The other store takes the place of this one, durably, and readers see it.
    ///
    /// # Panics
    /// If what was put in is not the state that was announced.
    pub fn install_end(&mut self) -> Arc<ReadView> {
        let Installing { index, term, applied, store } = self.installing.take().expect("an end follows a beginning");
        let value = applied.expect("an archive was found whole before it is put in");
        let settled = Settled::decode(&value).expect("an archive was checked before it is put in");
        assert_eq!((settled.applied, settled.term), (index, term), "the archive is the one that was begun");
        self.engine.replace(store);
        self.mark = None;
        self.settled = settled;
        let view = self.engine.view();
        self.raised = Raised::read(&view);
        self.guarded = auth::status(&view).enabled && !mutants::is(Mutant::AuthForgotten);
        self.prefixes = Arc::new(Prefixes::read(&view));
        let (applied, position) = (self.settled.applied, self.settled.position);
        self.published.store(Arc::new(ReadView { applied, position, guarded: self.guarded, view }));
        self.read_view()
    }
}
