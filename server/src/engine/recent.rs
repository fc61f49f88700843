//! The current values that were written last.
//!
//! Each put looks up what it replaces, and systems that coordinate write and read the same keys over and over. The look into
//! memtables, filters and blocks was a third of what a put cost, and of a get too.
//!
//! Batches are numbered, and each value knows its batch. A batch is noted here *before* it is written and counted *after*, and a view
//! reads the count before it is taken. So what is here is never older than what any view holds; and if the view has its batch, it is
//! what the view holds.
//!
//! A part of the memory is for what the writer found by [`Batch::first_from`]. That is of the newest view only.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use bytes::Bytes;
use quick_cache::{Weighter, unsync::Cache};

use super::{Batch, Family, firsts::Firsts};

/// What an entry takes beside its bytes: two allocations, a slot and its links.
const OVERHEAD: usize = 128;
/// This part is for what the writer found: by default the pieces of the count index of two million keys. One family is asked so.
const FIRSTS_PART: usize = 8;

/// Values of `cur` by key. What is not here may be in the store.
pub(super) struct Recent {
    values: Mutex<Values>,
    found: Mutex<Found>,
    written: AtomicU64,
}

/// It holds for the store with exactly so many batches.
struct Found {
    families: [Firsts; Family::ALL.len()],
    batches: u64,
}

type Values = Cache<Box<[u8]>, Noted, Weight>;

struct Noted {
    value: Bytes,
    batch: u64,
}

#[derive(Clone)]
struct Weight;

impl Weighter<Box<[u8]>, Noted> for Weight {
    fn weight(&self, key: &Box<[u8]>, noted: &Noted) -> u64 {
        (key.len() + noted.value.len() + OVERHEAD) as u64
    }
}

impl Recent {
    /// Holds at most so many bytes.
    pub(super) fn new(bytes: usize) -> Self {
        let (firsts, rest) = (bytes / FIRSTS_PART, bytes - bytes / FIRSTS_PART);
        Self {
            values: Mutex::new(Cache::with_weighter(rest / 512, rest as u64, Weight)),
            found: Mutex::new(Found { families: Family::ALL.map(|_| Firsts::new(firsts)), batches: 0 }),
            written: AtomicU64::new(0),
        }
    }

    fn found(&self) -> MutexGuard<'_, Found> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn values(&self) -> MutexGuard<'_, Values> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// So many batches are in the store.
    pub(super) fn written(&self) -> u64 {
        self.written.load(SeqCst)
    }

    /// For a view that has so many batches. Nobody waits for another here: he asks the store.
    pub(super) fn get(&self, key: &[u8], batches: u64) -> Option<Bytes> {
        let values = self.values.try_lock().ok()?;
        values.get(key).filter(|noted| noted.batch <= batches).map(|noted| noted.value.clone())
    }

    /// The first entry at or above `at` in a view that has so many batches. `seek` asks that view, where it is not known.
    pub(super) fn first_from(
        &self,
        family: Family,
        at: &[u8],
        batches: u64,
        seek: impl FnOnce() -> Option<(Vec<u8>, Bytes)>,
    ) -> Option<(Vec<u8>, Bytes)> {
        let mut found = self.found();
        if found.batches != batches {
            return seek();
        }
        let firsts = &mut found.families[family as usize];
        firsts.get(at).or_else(|| seek().inspect(|(key, value)| firsts.found(at.to_vec(), key.clone(), value.clone())))
    }

    /// Notes a batch, and has it written.
    pub(super) fn note(&self, batch: Batch, write: impl FnOnce(Batch)) {
        let (mut values, number) = (self.values(), self.written() + 1);
        for (key, value) in batch.written(Family::Cur) {
            let Some(value) = value else {
                values.remove(key);
                continue;
            };
            let noted = Noted { value: value.clone(), batch: number };
            // What does not grow takes the place of what is there, and the key need not be copied. What grows may not: the
            // cache would exceed its bound.
            if let Some(mut here) = values.get_mut(key).filter(|here| here.value.len() >= value.len()) {
                *here = noted;
            } else {
                values.insert(key.into(), noted);
            }
        }
        drop(values);
        let mut found = self.found();
        found.batches = number;
        for (family, firsts) in Family::ALL.into_iter().zip(&mut found.families).filter(|(_, of)| !of.is_empty()) {
            batch.written(family).for_each(|(key, value)| firsts.written(key, value));
        }
        drop(found);
        write(batch);
        self.written.store(number, SeqCst);
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.values().weight() as usize + self.found().families.iter().map(Firsts::bytes).sum::<usize>()
    }

    /// Another store takes the place of this one. That counts as a batch: views of before have not seen it.
    pub(super) fn replace(&self, replace: impl FnOnce()) {
        let (mut found, number) = (self.found(), self.written() + 1);
        found.families.iter_mut().for_each(Firsts::clear);
        found.batches = number;
        drop(found);
        self.values().clear();
        replace();
        self.written.store(number, SeqCst);
    }
}
