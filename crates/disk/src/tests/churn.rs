//! A steady turnover of a few keys does not keep rewriting the others, or fill the cache.

use std::{collections::BTreeMap, sync::Arc};

use conclave_storage::engine::{EngineOptions, Family};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::{DB, WaitForCompactOptions, WriteOptions};

use crate::tuning;

/// As in Kubernetes: node leases are renewed, short-lived Pods are deleted, and other Pods lie between them.
#[test]
fn updates_and_deletes_leave_most_tables_of_unchanged_keys_alone() {
    const UNCHANGED_MB: usize = 48;
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions::default();
    let mut settings = tuning::family(Family::Cur, &options, &tuning::cache(&options), &Arc::default());
    settings.create_if_missing(true);
    let db = DB::open(&settings, dir.path()).unwrap();
    let mut without_log = WriteOptions::default();
    without_log.disable_wal(true);

    let mut tables = BTreeMap::new();
    let mut flush_and_sum_tables = || {
        db.flush().unwrap();
        db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        tables.extend(db.live_files().unwrap().into_iter().map(|table| (table.name, table.size)));
        tables.values().sum::<usize>()
    };

    let mut rng = ChaCha8Rng::seed_from_u64(0);
    let noise: Vec<u8> = (0..1 << 20).map(|_| rng.random()).collect();
    for (number, value) in noise.chunks(2048).cycle().take(UNCHANGED_MB * 512).enumerate() {
        db.put_opt(format!("pods/default/{number:06}"), value, &without_log).unwrap();
    }
    let before = flush_and_sum_tables();

    let mut written_mb = 0;
    for round in 0..8 {
        for (number, value) in noise.chunks(500).enumerate() {
            db.put_opt(format!("leases/{number}"), value, &without_log).unwrap();
        }
        for number in 0..800 {
            db.delete_opt(format!("pods/jobs/{round}-{number}"), &without_log).unwrap();
        }
        written_mb = (flush_and_sum_tables() - before) >> 20;
    }
    // With all keys in the first level, and a compaction after each flush, it is eight times the unchanged data.
    assert!(written_mb < 2 * UNCHANGED_MB, "8 MB of updates wrote {written_mb} MB");
}

/// RocksDB looks for the cached blocks of a deleted table from its start, so only the end is read here.
#[test]
fn the_blocks_of_deleted_tables_leave_the_cache() {
    const KEYS: u32 = 2048;
    const HALF_BYTES: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions::default();
    let cache = tuning::cache(&options);
    let mut settings = tuning::family(Family::Cur, &options, &cache, &Arc::default());
    settings.create_if_missing(true);
    let db = DB::open(&settings, dir.path()).unwrap();

    for round in 0..8 {
        (0..KEYS).for_each(|key| db.put(key.to_be_bytes(), [round; 1024]).unwrap());
        db.compact_range::<&[u8], &[u8]>(None, None);
        (KEYS / 2..KEYS).for_each(|key| assert!(db.get(key.to_be_bytes()).unwrap().is_some()));
    }
    assert!((HALF_BYTES..3 * HALF_BYTES).contains(&cache.get_usage()), "{} bytes are cached", cache.get_usage());
}
