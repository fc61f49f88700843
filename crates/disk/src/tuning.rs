//! RocksDB settings and their rationale. `docs/internals/decisions/storage.md` explains the design that they serve.
//!
//! | Column family | Contents |
//! |---|---|
//! | `cur` | The current version of each key |
//! | `heads` | Records of `cur` without their long values |
//! | `count` | The number of keys in each of a series of key ranges |
//! | `log` | Every change, by revision, with the version that it replaced. This is not the Raft log |
//! | `idx`, `gone` | For reads at past revisions: an index into `log` by key; the deleted keys |
//! | `val`, `superseded` | Large values, by revision; the list of those that compacting history may delete |
//! | `leases`, `lease_keys` | Leases; the keys attached to them |
//! | `requests` | The outcomes of requests that had an idempotency key |
//! | `auth`, `members`, `meta` | Users and roles; the membership; the applied index, alarms and quotas |
//! | `zk` | The ZooKeeper tree |

use std::{
    ffi::{CStr, CString},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use conclave_storage::{
    engine::{EngineOptions, Family, history},
    types::Revision,
};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DataBlockIndexType, LogLevel, LruCacheOptions,
    Options, WriteBufferManager,
    compaction_filter::{CompactionFilter, Decision},
    compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory},
};

/// Smaller memtables would flush into inefficiently small files.
const MIN_MEMTABLE_BYTES: usize = 256 << 10;

/// Maximum bytes per second for flushes and compactions. RocksDB tunes the rate down to a twentieth of this, and raises
/// it by 5% per hundred refills. That twentieth must be well above [`DELAYED_WRITE_RATE`], so that flushes catch up.
const MAX_WRITE_RATE: i64 = 8_000_000_000;
/// Bytes per second that writers get while flushes or compactions are behind. By default this follows the rate limiter's
/// first value, which slows no writer, so a stream of large puts would run on until RocksDB stops it.
const DELAYED_WRITE_RATE: u64 = 150_000_000;
/// The rate limiter's refill period. It is short, so that client writes queue behind little background I/O.
const REFILL_PERIOD_US: i64 = 2_000;

/// Memtable arena block size. mimalloc gives a block of 80 to 512 KiB a page of its own, which the next memtable reuses.
/// Smaller blocks leave resident pages to sizes that hardly use them. The default 1 MB blocks are mapped and zeroed again
/// each time, which costs 5% of apply time.
const MEMTABLE_BLOCK_BYTES: usize = 124 << 10;

/// Files are written back after this many bytes, so that a Raft log sync waits for one chunk instead of a whole file.
const WRITTEN_BACK_BYTES: u64 = 256 << 10;

/// Indexes and filters are split into partitions of this size. A whole filter grows with the keys of its table, and a block that
/// is larger than a shard of the cache is read from the file again for every lookup.
const PARTITION_BYTES: usize = 16 << 10;

/// The smallest shard of the cache. It holds a block with a large value, or the unpartitioned filter of an older table.
const MIN_SHARD_BYTES: usize = 12 << 20;

/// Creates the block cache, with at most 64 shards.
pub(crate) fn cache(options: &EngineOptions) -> Cache {
    let capacity_bytes = options.block_bytes();
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(capacity_bytes);
    cache.set_num_shard_bits((capacity_bytes / MIN_SHARD_BYTES).clamp(1, 64).ilog2().cast_signed());
    Cache::new_lru_cache_opts(&cache)
}

/// Returns the settings of the whole database.
pub(crate) fn store(options: &EngineOptions, cache: &Cache) -> Options {
    // The crate has no setter for this option.
    let option_string = format!("delayed_write_rate={DELAYED_WRITE_RATE}");
    let mut store = Options::default().get_options_from_string(option_string).expect("RocksDB knows the option");
    store.create_if_missing(true);
    store.create_missing_column_families(true);
    store.set_atomic_flush(true);
    store.set_paranoid_checks(true);
    // Memtables are charged to the cache, so one number bounds both. Writers do not stall at the bound: apply must not
    // wait, and `max_write_buffer_number` is the harder limit.
    let allow_stall = false;
    let manager =
        WriteBufferManager::new_write_buffer_manager_with_cache(options.memtable_bytes, allow_stall, cache.clone());
    store.set_write_buffer_manager(&manager);

    // A small member runs one flush and one compaction at a time. A larger one may use half of its cores.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    store.set_max_background_jobs((cores / 2).clamp(2, 8) as i32);
    // One thread writes; concurrent inserts would only add overhead.
    store.set_allow_concurrent_memtable_write(false);
    store.set_max_open_files(options.max_open_files);
    // RocksDB starts this many threads for each family, even an empty one. With a limit, it opens only a few tables.
    if options.max_open_files >= 0 {
        store.set_max_file_opening_threads(1);
    }

    // Throttle background writes, which would delay Raft log syncs on the same disk.
    store.set_bytes_per_sync(WRITTEN_BACK_BYTES);
    // RocksDB's default: flushes go first, except that compactions do one time in ten.
    let fairness = 10;
    store.set_auto_tuned_ratelimiter(MAX_WRITE_RATE, REFILL_PERIOD_US, fairness);

    // Unlink large files on a RocksDB thread, not in the reader that releases them.
    store.set_avoid_unnecessary_blocking_io(true);
    // Without a WAL, every flush is recorded in the manifest. It must not outgrow a small store, or slow start-up.
    // For a store with many tables, RocksDB raises this limit to six times the size of a fresh manifest.
    store.set_max_manifest_file_size(1 << 20);
    store.set_manifest_preallocation_size(64 << 10);

    store.set_log_level(LogLevel::Warn);
    store.set_max_log_file_size(1 << 20);
    store.set_keep_log_file_num(4);
    store.set_stats_dump_period_sec(0);
    store.set_stats_persist_period_sec(0);
    store
}

/// Returns the settings of one family. Its compactions drop history below the revision in `floor`.
pub(crate) fn family(family: Family, options: &EngineOptions, cache: &Cache, floor: &Arc<AtomicI64>) -> Options {
    // The crate has no setters for these options.
    let option_string = match family {
        // In a multi-get, such as for expiring leases, each search starts at the previous key's position.
        Family::Cur | Family::Leases => "memtable_batch_lookup_optimization=true",
        // `count` has few keys, which are overwritten constantly. The memtable remembers where it last inserted each
        // key, so it can insert the next version there without a search.
        Family::Count => "memtable_insert_with_hint_prefix_extractor=rocksdb.Noop",
        // A batch is sorted, so the search for a znode's place starts at that of the one before it in its table.
        Family::Zk => "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.1",
        // RocksDB rewrites a file that overlaps none in a lower level as soon as older views are gone, to zero its
        // sequence numbers. That applies to every new file of these families, although most of their data is deleted
        // within the day. So delay that rewrite by a day, given in seconds.
        Family::Log | Family::Val => "bottommost_file_compaction_delay=86400",
        _ => "",
    };
    // Evict the blocks of deleted tables, or rewrites of a small store would fill the whole cache.
    // This number makes RocksDB look up every block, which costs little beside the rewrite. With 300, it gives up on a
    // table whose first two dozen blocks are not cached.
    let option_string = format!("uncache_aggressiveness=10000;{option_string}");
    let mut settings = Options::default().get_options_from_string(option_string).expect("RocksDB knows the options");

    // All levels compress alike, so that a file which overlaps no other moves down without being rewritten.
    settings.set_compression_type(DBCompressionType::Lz4);
    settings.set_level_compaction_dynamic_level_bytes(true);
    settings.set_write_buffer_size(memtable_bytes(family, options));
    settings.set_max_write_buffer_number(4);
    settings.set_arena_block_size(MEMTABLE_BLOCK_BYTES);
    settings.set_block_based_table_factory(&table(family, cache));
    if matches!(family, Family::Cur | Family::Zk) {
        // A list steps over each overwritten version until a compaction removes it. With such versions, listing 500
        // keys took 960 µs instead of 560. So compact as soon as two flushed files exist.
        settings.set_level_zero_file_num_compaction_trigger(2);
        // A flushed file spans most keys, so every second flush rewrites the whole first level, changed or not, and
        // evicts it from the cache. So keep that level far below its default size of 256 MB.
        settings.set_max_bytes_for_level_base(16 << 20);
        settings.set_target_file_size_base(8 << 20);
        settings.set_target_file_size_multiplier(2);
        // A Bloom filter lets a lookup skip the memtable if its key was not written recently. The filter takes 3% of
        // the memtable's size, which is ten bits per key when the memtable is full of the smallest entries.
        settings.set_memtable_whole_key_filtering(true);
        settings.set_memtable_prefix_bloom_ratio(0.03);
    }
    if family == Family::Heads {
        // Its flushes are far smaller than those of `cur`.
        settings.set_max_bytes_for_level_base(4 << 20);
        settings.set_target_file_size_base(2 << 20);
    }
    if matches!(family, Family::Cur | Family::Zk | Family::Heads) {
        // Lists step over tombstones. Compact a file early if half of 8,192 consecutive entries, or half of all, are
        // deletes. With a shorter window, a steady turnover of Pods sends every flush down through all levels.
        settings.add_compact_on_deletion_collector_factory(8192, 4096, 0.5);
    }
    if family == Family::Log {
        // History is dropped in whole files, so smaller files follow the floor more closely.
        settings.set_target_file_size_base(16 << 20);
    }
    if matches!(family, Family::Log | Family::Idx | Family::Gone) {
        let name = CString::new(format!("conclave.history.{}", family.name())).expect("names hold no zero byte");
        settings.set_compaction_filter_factory(HistoryFilterFactory { family, name, floor: Arc::clone(floor) });
    }
    settings
}

/// Returns a family's memtable size: a fraction of the limit for all memtables. The fractions add up to more than
/// one, and the write buffer manager in [`store`] bounds the total.
///
/// One full memtable flushes all families, so a family that fills quickly needs a large share:
///
/// - A 1 KiB overwrite fills `log` twice as fast as `cur`, because `log` stores both the old and the new value.
/// - Lease expiry writes to many families. With small memtables for those, expiring 100,000 leases took five flushes.
fn memtable_bytes(family: Family, options: &EngineOptions) -> usize {
    let divisor = match family {
        Family::Val => 3,
        Family::Log => 4,
        Family::Cur
        | Family::Idx
        | Family::Gone
        | Family::Count
        | Family::Leases
        | Family::LeaseKeys
        | Family::Meta
        | Family::Superseded
        | Family::Heads
        | Family::Zk => 6,
        Family::Requests | Family::Auth | Family::Members => 48,
    };
    (options.memtable_bytes / divisor).max(MIN_MEMTABLE_BYTES)
}

fn table(family: Family, cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // Keep indexes and filters in the cache, or memory would grow with the number of keys.
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(PARTITION_BYTES);
    table.set_pin_top_level_index_and_filter(true);
    table.set_block_size(match family {
        // A get that misses the cache reads a whole block, and a list pays for each block that it enters.
        // At a past revision, it also reads a block of `log` for each key that has changed since.
        Family::Cur | Family::Log => 8 << 10,
        // A list reads one block for each large value.
        Family::Val => 16 << 10,
        _ => 4 << 10,
    });
    if family == Family::Cur {
        // A block can hold hundreds of small keys, and each step of a binary search among them misses the CPU cache.
        // A hash index in the block takes a lookup directly to the run of eight keys that it must scan.
        table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
        table.set_block_restart_interval(8);
    }
    // These families get point lookups of absent keys. Ten bits per key give 1% false positives.
    if matches!(family, Family::Cur | Family::Gone | Family::Requests | Family::Zk) {
        table.set_bloom_filter(10.0, false);
    }
    table
}

/// Creates the filter for each compaction of `family`.
///
/// RocksDB's filters ignore snapshots, so history below the floor also vanishes from open views. The floor must
/// therefore be a durable compacted revision, and past reads recheck the compacted revision.
struct HistoryFilterFactory {
    family: Family,
    name: CString,
    floor: Arc<AtomicI64>,
}

/// A filter with the floor as of the start of its compaction.
struct HistoryFilter {
    family: Family,
    name: CString,
    floor: Revision,
}

impl CompactionFilterFactory for HistoryFilterFactory {
    type Filter = HistoryFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> HistoryFilter {
        // No other memory is published with it, so the order does not matter.
        let floor = Revision(self.floor.load(Ordering::Relaxed));
        HistoryFilter { family: self.family, name: self.name.clone(), floor }
    }

    fn name(&self) -> &CStr {
        &self.name
    }
}

impl CompactionFilter for HistoryFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        if history::droppable(self.family, key, value, self.floor) { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        &self.name
    }
}
