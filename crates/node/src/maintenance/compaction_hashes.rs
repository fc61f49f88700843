//! Keeps the HashKV results of recent compactions, as etcd does.
//!
//! Each is the hash at the compacted revision, taken from the view before the compaction. Apply only keeps that view.
//! The reclaim stage hashes it before it drops any history, unless a client asks first.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard},
};

use conclave_state::mvcc::{self, HashKv, ReadView};
use conclave_storage::{sync::lock, types::Revision};

/// etcd's `hashStorageMaxSize`.
const MAX_HASHES: usize = 10;
/// A hash reads the whole store, which a compaction does not. Larger stores skip it.
pub(crate) const MAX_STORE_BYTES: u64 = 16 << 20;

type LazyHash = LazyLock<Option<HashKv>, Box<dyn FnOnce() -> Option<HashKv> + Send>>;

/// The hashes of the last compactions that this process applied.
#[derive(Default)]
pub struct CompactionHashes(Mutex<BTreeMap<Revision, Arc<LazyHash>>>);

/// Holds the lock while a compaction is applied, so that its history cannot be dropped before it is recorded.
pub(crate) struct Recorder<'a> {
    hashes: MutexGuard<'a, BTreeMap<Revision, Arc<LazyHash>>>,
    before: Arc<ReadView>,
}

impl Recorder<'_> {
    /// Records that the compaction at `revision` succeeded.
    pub(crate) fn record(self, revision: Revision) {
        let Self { mut hashes, before } = self;
        let hash = LazyHash::new(Box::new(move || mvcc::hash_compaction(&before.view, before.position, revision).ok()));
        hashes.insert(revision, Arc::new(hash));
        if hashes.len() > MAX_HASHES {
            hashes.pop_first();
        }
    }
}

impl CompactionHashes {
    /// Prepares for a compaction of the view `before`.
    pub(crate) fn begin(&self, before: Arc<ReadView>) -> Recorder<'_> {
        Recorder { hashes: lock(&self.0), before }
    }

    /// Computes the pending hashes, which releases their views.
    pub(crate) fn compute_all(&self) {
        let all: Vec<_> = lock(&self.0).values().cloned().collect();
        for hash in all {
            LazyLock::force(&*hash);
        }
    }

    /// Returns the hash of the compaction at exactly this revision. May block to compute it.
    #[must_use]
    pub fn get(&self, revision: Revision) -> Option<HashKv> {
        let hash = lock(&self.0).get(&revision).cloned()?;
        **hash
    }
}
