//! The current values that were written last.
//!
//! Each put looks up what it replaces, and systems that coordinate write and read the same keys over and over. The look into
//! memtables, filters and blocks was a third of what a put cost, and of a get too.
//!
//! Batches are numbered, and each value knows its batch. A batch is noted here *before* it is written and counted *after*, and a view
//! reads the count before it is taken. So what is here is never older than what any view holds; and if the view has its batch, it is
//! what the view holds.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use bytes::Bytes;
use quick_cache::{Weighter, unsync::Cache};

use super::{Batch, Family};

/// What an entry takes beside its bytes: two allocations, a slot and its links.
const OVERHEAD: usize = 128;

/// Values of `cur` by key. What is not here may be in the store.
pub(super) struct Recent {
    values: Mutex<Values>,
    written: AtomicU64,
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
        Self { values: Mutex::new(Cache::with_weighter(bytes / 512, bytes as u64, Weight)), written: AtomicU64::new(0) }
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
        write(batch);
        self.written.store(number, SeqCst);
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.values().weight() as usize
    }

    pub(super) fn clear(&self) {
        self.values().clear();
    }
}
