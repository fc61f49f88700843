//! Compares [`Storage`] with raft-rs's reference implementation.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use raft::{Storage as _, storage::MemStorage};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::{
    log::{HardState, LogBatch, LogOptions, LogStore},
    tests::group::MemoryIo,
};

struct Pair {
    ours: Storage<MemoryIo>,
    model: MemStorage,
    log: LogStore<MemoryIo>,
    /// Batches that the log thread has not written yet.
    unwritten: Vec<LogBatch>,
    batches: u64,
    term: u64,
    applied: u64,
}

impl Pair {
    fn new() -> Self {
        let options = LogOptions { segment_bytes: 64 << 10, log_id: 7, must_exist: false };
        let (log, _) = LogStore::open(MemoryIo::default(), options).unwrap();
        let ours = Storage::new(log.reader(), RaftState::default(), 50);
        Self { ours, model: MemStorage::new(), log, unwritten: Vec::new(), batches: 0, term: 1, applied: 0 }
    }

    fn submit(&mut self, batch: LogBatch) {
        self.batches += 1;
        let hard_state = Some(HardState { term: Term(self.term), ..HardState::default() });
        self.unwritten.push(LogBatch { ready: self.batches, hard_state, ..batch });
    }

    fn append(&mut self, first: u64, rng: &mut ChaCha8Rng) {
        let entries: Vec<_> = (first..first + rng.random_range(1..5))
            .map(|index| {
                let data = vec![rng.random::<u8>(); rng.random_range(0..40)].into();
                eraftpb::Entry { index, term: self.term, data, ..eraftpb::Entry::default() }
            })
            .collect();
        self.model.wl().append(&entries).unwrap();
        self.submit(LogBatch { entries: share(&entries), ..LogBatch::default() });
        self.ours.append(entries);
    }

    fn sync(&mut self) {
        for batch in self.unwritten.drain(..) {
            let _ = self.log.persist(&batch).unwrap();
        }
    }

    fn step(&mut self, rng: &mut ChaCha8Rng) {
        let last = self.model.last_index().unwrap();
        match rng.random_range(0..12) {
            0..5 => self.append(last + 1, rng),
            5..7 => {
                self.term += 1;
                self.append(rng.random_range(self.applied..=last) + 1, rng);
            }
            7..9 => {
                self.sync();
                self.applied = rng.random_range(self.applied..=last);
                self.ours.forget(last, self.applied);
            }
            9..11 => {
                self.sync();
                self.ours = Storage::new(self.log.reader(), RaftState::default(), 50);
            }
            _ => {
                self.term += 1;
                self.applied = rng.random_range(self.applied + 1..last + 4);
                let mut snapshot = eraftpb::Snapshot::default();
                snapshot.mut_metadata().index = self.applied;
                snapshot.mut_metadata().term = self.term;
                self.model.wl().apply_snapshot(snapshot).unwrap();
                let (index, term) = (LogIndex(self.applied), Term(self.term));
                self.ours.restart_after(index, term);
                self.submit(LogBatch { reset: Some((index, term)), ..LogBatch::default() });
            }
        }
    }

    /// Returns how many of the compared ranges started on disk and ended in memory.
    fn compare(&self, rng: &mut ChaCha8Rng) -> usize {
        let (first, last) = (self.model.first_index().unwrap(), self.model.last_index().unwrap());
        assert_eq!((self.ours.first_index(), self.ours.last_index()), (Ok(first), Ok(last)));
        for index in first.saturating_sub(3)..last + 3 {
            assert_eq!(self.ours.term(index), self.model.term(index), "term of {index}");
        }
        let context = || GetEntriesContext::empty(false);
        let mut crossing = 0;
        for low in first - 1..=last {
            let high = rng.random_range(low..=last) + 1;
            let expected = self.model.entries(low, high, None, context());
            assert_eq!(self.ours.entries(low, high, None, context()), expected, "{low}..{high}");
            let Ok(all) = expected else { continue };
            crossing += usize::from((low + 1..high).contains(&self.ours.in_memory_from()));

            let limit = rng.random_range(0..150);
            let mut limited = self.ours.entries(low, high, limit, context()).unwrap();
            let bytes: u64 = limited.iter().map(|entry| entry.data.len() as u64).sum();
            assert!(all.starts_with(&limited) && (bytes <= limit || limited.len() == 1));
            // The model counts entry headers towards the limit as well.
            raft::util::limit_size(&mut limited, Some(limit));
            assert_eq!(Ok(limited), self.model.entries(low, high, limit, context()), "{low}..{high} in {limit} bytes");
        }
        crossing
    }
}

#[test]
fn storage_matches_mem_storage() {
    let mut crossing = 0;
    for seed in 0..20 {
        let (mut pair, mut rng) = (Pair::new(), ChaCha8Rng::seed_from_u64(seed));
        for _ in 0..60 {
            pair.step(&mut rng);
            crossing += pair.compare(&mut rng);
        }
    }
    assert!(crossing > 500, "only {crossing} ranges crossed from disk to memory");
}

/// raft-rs panics on any other error from these two calls.
#[test]
fn unloaded_data_is_temporarily_unavailable() {
    let mut pair = Pair::new();
    pair.append(1, &mut ChaCha8Rng::seed_from_u64(0));
    pair.sync();
    let storage = Storage::new(pair.log.reader(), RaftState::default(), 0);
    let entries = storage.entries(1, 2, 100, GetEntriesContext::empty(true));
    assert!(matches!(entries, Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))));
    assert!(matches!(storage.snapshot(0, 2), Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))));
}
