//! Holds back the notes of heartbeats that change nothing else. Storing each would wake every watcher of the service.
//!
//! A *note* is the text that a heartbeat carries, which is stored as [`Check::output`]. It is unrelated to
//! [`Check::notes`].
//!
//! While a check keeps its status, the first new note is stored, and after that one per [`STORE_AFTER`]. The notes in
//! between stay in the memory of the member that received them, which shows them through
//! [`Registry::with_latest_notes`].

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use conclave_storage::sync::lock;

use crate::{Change, Check, Instance, InstanceKey, Registry};

/// The least time between two stored notes of a check whose status is unchanged.
const STORE_AFTER: Duration = Duration::from_secs(180);
const MAX_NOTES: usize = 16_384;

/// Identifies a period in which one check had one status.
#[derive(PartialEq, Eq, Hash)]
struct Period {
    instance: InstanceKey,
    create_revision: i64,
    check: Box<str>,
    transitions: u32,
}

impl Period {
    fn of(instance: &Instance, check: &Check) -> Self {
        Self {
            instance: instance.key(),
            create_revision: instance.create_revision,
            check: check.id.clone(),
            transitions: check.transitions,
        }
    }
}

struct Note {
    /// The note that was in the store when `latest` arrived. Once the store has another, `latest` is no longer shown.
    stored: Box<str>,
    latest: Box<str>,
    /// When this member last let a note of the check be stored.
    stored_at: Option<Instant>,
}

#[derive(Default)]
struct Table {
    notes: HashMap<Period, Note>,
    cleared_at: Option<Instant>,
}

fn is_due(last: Option<Instant>, now: Instant) -> bool {
    last.is_none_or(|last| now.duration_since(last) >= STORE_AFTER)
}

impl Table {
    /// Records a check's latest note. Returns `None` if that is the stored one, or if the table is full.
    fn update(&mut self, instance: &Instance, check: &Check, latest: &str, now: Instant) -> Option<&mut Note> {
        let is_stored = *check.output == *latest;
        // There is nothing to update, so avoid the allocations of a `Period`.
        if is_stored && self.notes.is_empty() {
            return None;
        }
        // Nothing else removes the entries of periods that have ended.
        if self.notes.len() >= MAX_NOTES && is_due(self.cleared_at, now) {
            *self = Self { notes: HashMap::new(), cleared_at: Some(now) };
        }

        let period = Period::of(instance, check);
        // An existing entry is always updated, or it would keep showing an older note. A new entry is added only for a
        // note that differs from the stored one.
        let stored_at = match self.notes.get(&period) {
            Some(note) => note.stored_at,
            None if is_stored || self.notes.len() >= MAX_NOTES => return None,
            None => None,
        };
        let note = Note { stored: check.output.clone(), latest: latest.into(), stored_at };
        let note = self.notes.entry(period).insert_entry(note).into_mut();
        (!is_stored).then_some(note)
    }
}

/// The notes that this member has received.
#[derive(Default)]
pub(crate) struct Notes(Mutex<Table>);

impl Notes {
    pub(crate) fn remember(&self, instance: &Instance, check: &Check, latest: &str, now: Instant) {
        lock(&self.0).update(instance, check, latest, now);
    }

    /// Limits how often notes are stored. `current` is the stored instance, and `next` is the instance after
    /// `heartbeat`, which the caller is about to store.
    ///
    /// If a check keeps its status and had a note stored recently, this resets its note in `next` to the stored note.
    /// It does the same if the table is full, in which case the new note is lost.
    pub(crate) fn defer_frequent(&self, heartbeat: &Change, current: &Instance, next: &mut Instance, now: Instant) {
        for (check, next) in current.checks.iter().zip(&mut next.checks) {
            if !heartbeat.renews(&check.id) || check.status != next.status {
                continue;
            }
            match lock(&self.0).update(current, check, &next.output, now) {
                // Leave the new note in `next`, so that the caller stores it.
                Some(note) if is_due(note.stored_at, now) => note.stored_at = Some(now),
                // Keep the stored note.
                _ => next.output.clone_from(&check.output),
            }
        }
    }
}

impl Registry {
    /// Returns an instance with the notes that this member has received but not stored.
    #[must_use]
    pub fn with_latest_notes(&self, instance: &Arc<Instance>) -> Arc<Instance> {
        let table = lock(&self.notes.0);
        let mut updated = Arc::clone(instance);
        for (position, check) in instance.checks.iter().enumerate() {
            if let Some(note) = table.notes.get(&Period::of(instance, check)).filter(|note| note.stored == check.output)
            {
                Arc::make_mut(&mut updated).checks[position].output.clone_from(&note.latest);
            }
        }
        updated
    }
}
