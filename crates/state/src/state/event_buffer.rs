//! Collects the changes of one entry in memory, so that watchers need not read them back from the store.

use conclave_wire::mvccpb::KeyValue;

use super::Events;
use crate::mvcc::Change;

/// Holds all changes that an entry has made so far, or none of them.
pub(super) enum EventBuffer {
    Collecting {
        changes: Vec<Change>,
        bytes: usize,
    },
    /// The changes exceed a memory limit, were partly made before a crash, or had no watcher.
    Disabled,
}

impl EventBuffer {
    pub(super) fn empty() -> Self {
        Self::Collecting { changes: Vec::new(), bytes: 0 }
    }

    pub(super) fn is_collecting(&self) -> bool {
        matches!(self, Self::Collecting { .. })
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Collecting { bytes, .. } => *bytes,
            Self::Disabled => 0,
        }
    }

    /// Appends changes. A buffer that grows beyond `max_bytes` drops everything and becomes disabled.
    pub(super) fn add(&mut self, more: Vec<Change>, max_bytes: usize) {
        let Self::Collecting { changes, bytes } = self else { return };
        *bytes += more.iter().map(change_bytes).sum::<usize>();
        if *bytes > max_bytes {
            *self = Self::Disabled;
        } else if changes.is_empty() {
            *changes = more;
        } else {
            changes.extend(more);
        }
    }

    /// Whatever disabled a buffer, its result tells watchers to read the changes from the store.
    pub(super) fn into_events(self) -> Events {
        match self {
            Self::Collecting { changes, .. } if changes.is_empty() => Events::None,
            Self::Collecting { changes, .. } => Events::Changes(changes.into()),
            Self::Disabled => Events::TooMany,
        }
    }
}

/// Returns a change's approximate size in memory.
fn change_bytes(change: &Change) -> usize {
    let held_bytes = |kv: &KeyValue| size_of::<KeyValue>() + kv.key.len() + kv.value.len();
    held_bytes(&change.kv) + change.prev.as_ref().map_or(0, held_bytes)
}
