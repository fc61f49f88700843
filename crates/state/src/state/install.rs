//! Replaces the state with a snapshot, batch by batch.
//!
//! The batches fill a new store, which replaces the current one atomically and durably when complete. Readers keep
//! their view until then. A crash leaves either the old or the new state (`tests::install` enumerates the cases). If
//! start-up finds the old state and a Raft log that starts after it, it installs the snapshot again.

use std::sync::Arc;

use bytes::Bytes;
use conclave_storage::{
    engine::{Engine, Family, Key, MetaKey, Read, Replacement, View},
    types::{LogIndex, Revision, Term},
};

use super::{apply::State, meta::LastApplied};
use crate::{
    alarm::ActiveAlarms,
    auth,
    mvcc::{Backfill, Position, ReadView},
    quotas::Prefixes,
    snapshot::Records,
};

/// A state's position, according to its own records.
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
    /// Decodes the applied-index record from `meta`. Returns `None` if it is invalid.
    #[must_use]
    pub fn of_value(value: &Bytes) -> Option<Self> {
        let last_applied = LastApplied::decode(value)?;
        Some(Self {
            index: last_applied.index,
            term: last_applied.term,
            revision: last_applied.position.revision,
            compacted: last_applied.position.compacted,
            conf_state: last_applied.conf_state,
        })
    }

    /// Encodes the applied-index record, for a state that remembers no idempotency keys.
    #[must_use]
    pub fn into_value(self) -> Bytes {
        let Self { index, term, revision, compacted, conf_state } = self;
        LastApplied { index, term, position: Position { revision, compacted }, conf_state, ..LastApplied::fresh() }
            .encode()
    }

    /// Returns a view's position, or `None` unless it shows the state after a complete entry.
    #[must_use]
    pub fn of_view(view: &View) -> Option<Self> {
        let is_partly_applied = view.get(&Key::Meta(MetaKey::Resume)).is_some();
        if is_partly_applied {
            return None;
        }
        let value = view.get(&Key::Meta(MetaKey::Applied))?;
        Self::of_value(&value)
    }
}

/// The records of a snapshot, written to a new store. The current state stays in use until [`State::install`].
pub struct NextState {
    /// The applied-index record, once seen.
    applied: Option<Bytes>,
    store: Replacement,
}

impl NextState {
    #[must_use]
    pub fn new(engine: &Engine) -> Self {
        Self { applied: None, store: engine.replacement() }
    }

    /// Writes records, which must ascend by family and key across all calls.
    ///
    /// # Panics
    /// Panics if a record is invalid. Records are validated on receipt.
    pub fn add<'r>(&mut self, records: impl Iterator<Item = (Family, &'r [u8], Bytes)>) {
        for (family, key, value) in records {
            let decoded = Key::decode(family, key).expect("the snapshot was validated before installation");
            if decoded == Key::Meta(MetaKey::Applied) {
                self.applied = Some(value.clone());
            }
            self.store.add(family, key, &value);
        }
    }

    /// Writes the records of verified snapshot blocks.
    pub fn add_blocks(&mut self, blocks: &[Records]) {
        for block in blocks {
            self.add(block.records.iter().map(|(key, value)| (block.family, &key[..], value.clone())));
        }
    }

    /// Waits until all records are written, so that [`Self::is_out_of_space`] is final. No more may be added.
    pub fn seal(&mut self) {
        self.store.seal();
    }

    /// Returns whether the records were discarded because the disk is full. Installing them would stop the member.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.store.is_out_of_space()
    }
}

impl State {
    /// Switches durably to the state after entry (`index`, `term`), and publishes its view. `next` must come from this
    /// state's engine.
    ///
    /// # Panics
    /// Panics if `next` is not the state after that entry, or if `index` is already applied: the state never moves
    /// backwards.
    pub fn install(&mut self, next: NextState, index: LogIndex, term: Term) -> Arc<ReadView> {
        assert!(index > self.last_applied.index, "an installed snapshot is newer than the current state");
        let NextState { applied, store } = next;
        let value = applied.expect("the snapshot was verified as complete before installation");
        let last_applied = LastApplied::decode(&value).expect("the snapshot was validated before installation");
        assert_eq!(
            (last_applied.index, last_applied.term),
            (index, term),
            "the snapshot matches the installation in progress"
        );

        self.engine.replace(store);
        self.resume_point = None;
        self.backfill = Backfill::default();
        self.last_applied = last_applied;

        let view = self.engine.view();
        self.alarms = ActiveAlarms::read(&view);
        self.is_auth_enabled = auth::status(&view).enabled;
        self.prefixes = Arc::new(Prefixes::read(&view));
        let applied = self.last_applied.index;
        let position = self.last_applied.position;
        self.published.store(Arc::new(ReadView { applied, position, is_auth_enabled: self.is_auth_enabled, view }));
        self.read_view()
    }
}
