//! The committed history: the key space at every revision, rebuilt from events.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::{Event, KeyValue, event::EventType};

/// A fresh store is at this revision, with nothing in it.
pub const FRESH: i64 = 1;

/// One key after a change; none: it was deleted.
pub(super) type After = (Bytes, Option<KeyValue>);

/// Every version of every key.
#[derive(Clone, Debug)]
pub struct CommittedHistory {
    /// The revision before the first event.
    pub(super) base: i64,
    /// The changes of each later revision.
    revisions: Vec<Vec<After>>,
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// Where each value was put.
    values: BTreeMap<Bytes, (i64, Bytes)>,
}

impl CommittedHistory {
    /// Builds the history from all events since revision 1, with previous values.
    ///
    /// # Errors
    /// Fails if the events are inconsistent.
    pub fn new(events: &[Event]) -> Result<Self, String> {
        Self::after(FRESH, events)
    }

    /// Builds the history from all events after revision `base`. Their keys must not have existed until then.
    ///
    /// # Errors
    /// Fails if the events are inconsistent.
    pub fn after(base: i64, events: &[Event]) -> Result<Self, String> {
        let mut committed = Self { base, revisions: Vec::new(), keys: BTreeMap::new(), values: BTreeMap::new() };
        for event in events {
            committed.push(event).map_err(|reason| format!("{reason}\n  at {event:?}"))?;
        }
        Ok(committed)
    }

    fn push(&mut self, event: &Event) -> Result<(), String> {
        let kv = event.kv.as_ref().ok_or("an event without a key-value")?;
        let (revision, last) = (kv.mod_revision, self.last());
        must(revision == last + 1 || (revision == last && revision > self.base), || {
            format!("revision {revision} comes after {last}")
        })?;
        let may_lease = kv.key.starts_with(super::LEASED.as_bytes());
        must(kv.lease == 0 || may_lease, || "unexpected lease".to_owned())?;
        let before = self.at(&kv.key, revision).cloned();
        if let Some(prev) = &event.prev_kv {
            must(before.as_ref() == Some(prev), || format!("the pre-image is {before:?}"))?;
        }
        let deleted = event.r#type() == EventType::Delete;
        let after = if deleted {
            must(before.is_some(), || "delete of a missing key".to_owned())?;
            None
        } else {
            let (create, version) = before.map_or((revision, 1), |b| (b.create_revision, b.version + 1));
            must((kv.create_revision, kv.version) == (create, version), || {
                format!("expected create revision {create} and version {version}")
            })?;
            if let Some((first, key)) = self.values.insert(kv.value.clone(), (revision, kv.key.clone())) {
                return Err(format!("its value was put at {first} already, into {key:?}: executed twice"));
            }
            Some(kv.clone())
        };
        if revision > last {
            self.revisions.push(Vec::new());
        }
        let changes = self.revisions.last_mut().expect("the base revision has no events");
        must(changes.iter().all(|(key, _)| *key != kv.key), || "one key twice in a revision".to_owned())?;
        changes.push((kv.key.clone(), after.clone()));
        self.keys.entry(kv.key.clone()).or_default().push((revision, after));
        Ok(())
    }

    /// The last revision.
    #[must_use]
    pub fn last(&self) -> i64 {
        self.base + i64::try_from(self.revisions.len()).expect("fewer than 2^63")
    }

    /// Returns a revision's changes, or none if it does not exist.
    pub(super) fn changes(&self, revision: i64) -> &[After] {
        let index = usize::try_from(revision - self.base - 1).ok();
        index.and_then(|index| self.revisions.get(index)).map_or(&[], Vec::as_slice)
    }

    /// Where a value was put.
    pub(super) fn put_of(&self, value: &Bytes) -> Option<i64> {
        self.values.get(value).map(|(revision, _)| *revision)
    }

    /// One key as it was at a revision.
    #[must_use]
    pub fn at(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        self.keys.get(key).and_then(|versions| state(versions, revision))
    }

    /// The keys in `from..to`, or one key if `to` is empty, as they were at a revision.
    #[must_use]
    pub fn read(&self, from: &Bytes, to: &Bytes, revision: i64) -> Vec<&KeyValue> {
        if to.is_empty() {
            return self.at(from, revision).into_iter().collect();
        }
        // An empty range is no error, here as in etcd.
        let to = to.max(from);
        self.keys.range(from.clone()..to.clone()).filter_map(|(_, versions)| state(versions, revision)).collect()
    }

    /// All keys.
    #[must_use]
    pub fn all(&self, revision: i64) -> Vec<&KeyValue> {
        self.keys.values().filter_map(|versions| state(versions, revision)).collect()
    }
}

fn state(versions: &[(i64, Option<KeyValue>)], revision: i64) -> Option<&KeyValue> {
    let newer = versions.partition_point(|(written_at, _)| *written_at <= revision);
    versions[..newer].last().and_then(|(_, kv)| kv.as_ref())
}

/// Returns the error from `reason` unless `holds` is true.
pub(super) fn must(holds: bool, reason: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(reason()) }
}
