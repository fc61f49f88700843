//! Loads a checked etcd database into an empty store.
//!
//! The small buckets and the znodes are written in batches. The keys bypass the memtables: they are written as sorted
//! tables, which the store then ingests. The file lists the changes by revision, which is already the order of `log`.
//! The records of the other families pass through a [`Sorter`].

use std::path::Path;

use conclave_storage::{
    engine::{Batch, Engine, Family, Key, MetaKey, Replacement},
    types::{LeaseId, Revision, Sub},
};
use conclave_wire::{authpb, conclave::raft::v1::QuotaSet};

use super::{
    Contents, EtcdFile, InvalidFile, ReadAt,
    bolt::{Place, ReadAhead},
    import::{Item, buckets, decode_change},
    key_map::KeyMap,
    schema,
    sorter::{Rank, Sorter, Workspace},
};
use crate::{
    auth, lease,
    mvcc::{self, BucketBuilder, Change, Kind, LogImporter},
    quotas,
    state::Point,
    version,
};

/// A batch of imported records is written once it reaches this size.
const BATCH_BYTES: usize = 2 << 20;
/// Memory for sorting records by key.
const SORT_MEMORY_BYTES: usize = 64 << 20;

#[derive(Clone, Copy)]
pub struct LoadOptions<'a> {
    /// Without the history, the caller must compact the store above its revision.
    pub with_history: bool,
    /// Where a large state is sorted. If that has no space, the file is read several times.
    pub temp_dir: &'a Path,
}

/// A load that has read all of its file.
pub struct PendingLoad {
    engine: Engine,
    tables: KeyTables,
    sorter: Sorter,
    /// A quota counts the keys that are already stored, so these come last.
    quotas: Vec<QuotaSet>,
    point: Point,
    bytes_read: u64,
}

impl<R: ReadAt> EtcdFile<R> {
    /// Reads the file again, for the empty store `engine`. The history takes 35 to 70 bytes of memory per live key.
    /// `progress` receives the number of bytes read.
    ///
    /// # Errors
    /// May fail if the file has changed since it was checked, which only its digest shows for certain. The store is
    /// then unusable.
    pub fn load(
        &self,
        contents: &Contents,
        engine: &Engine,
        options: LoadOptions<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<PendingLoad, InvalidFile> {
        let mut bytes_before_keys = 0;
        let quotas = self.load_other_buckets(engine, &mut |bytes| {
            bytes_before_keys = bytes;
            progress(bytes);
        })?;

        // The temporary file must leave room for the tables of the records in memory, and for those of the history.
        let reserved_disk_bytes = 2 * SORT_MEMORY_BYTES as u64 + if options.with_history { contents.bytes } else { 0 };
        let space =
            Workspace { memory_bytes: SORT_MEMORY_BYTES, dir: options.temp_dir.to_owned(), reserved_disk_bytes };
        let mut load = PendingLoad {
            engine: engine.clone(),
            tables: KeyTables::new(engine),
            sorter: Sorter::new(space, Rank::new()),
            quotas,
            point: contents.point.clone(),
            bytes_read: 0,
        };
        let mut log = options.with_history.then(|| Log::new(contents.point.compacted));
        loop {
            load.bytes_read = bytes_before_keys;
            self.read_keys(contents, options.with_history, log.take(), &mut load, progress)?;
            if !load.sorter.has_postponed() {
                return Ok(load);
            }
            let next_pass = load.sorter.finish(|rank, value| {
                load.tables.add_sorted(rank, value);
                Ok(())
            })?;
            load.sorter = next_pass.expect("some records were postponed");
        }
    }

    /// Stores everything but the keys, and returns the prefix quotas.
    fn load_other_buckets(&self, engine: &Engine, progress: &mut dyn FnMut(u64)) -> Result<Vec<QuotaSet>, InvalidFile> {
        let mut batch = Batch::new(engine.view());
        let mut prefix_quotas = Vec::new();
        // The file does not say when a lease was granted or a password was set. Leases are dated to the file's applied
        // index, and passwords to its auth revision.
        let index = self.point.index;
        let since = self.auth.revision;
        self.visit_items(buckets().filter(|bucket| *bucket != schema::KEY), progress, &mut |item| {
            match item {
                Item::Lease { id, ttl_ms } => lease::grant(&mut batch, id, lease::Grant { ttl_ms, index }),
                Item::User(name, authpb::User { password: password_hash, roles, options, .. }) => {
                    let no_password = options.is_some_and(|options| options.no_password);
                    auth::put_user(&mut batch, &name, &auth::User { no_password, since, password_hash, roles });
                }
                Item::Role(name, permissions) => auth::put_role(&mut batch, &name, &permissions),
                // etcd keeps this bucket without reading it, so it may have added the user again.
                Item::DeletedUser(name) if auth::user(&batch, &name).is_some() => {}
                Item::DeletedUser(name) => {
                    auth::put_deleted_user(&mut batch, &name);
                    version::require_level(&mut batch, auth::DELETED_USERS_LEVEL);
                }
                Item::Quota(_) if prefix_quotas.len() >= quotas::MAX_QUOTAS => {
                    return Err(InvalidFile::Damaged(crate::error::Error::TooManyQuotas.to_string()));
                }
                Item::Quota(quota) => prefix_quotas.push(quota),
                Item::StorageQuota(quota) => {
                    quotas::storage::set(&mut batch, quota.bytes);
                    version::require_level(&mut batch, quotas::storage::LEVEL);
                }
                Item::FeatureLevel(level) => version::require_level(&mut batch, level),
                Item::Znode(item) => item.load(&mut batch)?,
                // Alarms refer to members of the old cluster.
                Item::Alarm(_) | Item::Change(_) => {}
            }
            if batch.bytes() >= BATCH_BYTES {
                engine.write(std::mem::replace(&mut batch, Batch::new(engine.view())));
                // The replacement above is a placeholder whose view predates the write. The next batch must see it.
                batch = Batch::new(engine.view());
            }
            Ok(())
        })?;

        auth::put_status(&mut batch, self.auth);
        engine.write(batch);
        Ok(prefix_quotas)
    }

    /// Makes one pass over the changes, which feeds the sorter. The first also writes the `log`.
    fn read_keys(
        &self,
        contents: &Contents,
        with_history: bool,
        mut log: Option<Log>,
        load: &mut PendingLoad,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), InvalidFile> {
        let compacted = contents.point.compacted;
        let leases = load.engine.view();
        let mut current_versions = contents.current_versions.iter().copied().peekable();
        let mut next_number = 0;
        self.bolt.walk_with_places(schema::KEY, &mut |position, value, place| {
            load.bytes_read += u64::from(place.bytes);
            progress(load.bytes_read);
            if self.is_placeholder(&position, &value) {
                return Ok(());
            }
            let is_current = current_versions.next_if_eq(&next_number).is_some();
            next_number += 1;
            if !is_current && !with_history {
                return Ok(());
            }

            let change = decode_change(&position, value)?;
            let mut sort = |family, key: &[u8], value: &[u8]| load.sorter.add(rank_of(family, key), || value);
            if is_current {
                mvcc::import_current(&change, &mut sort);
                let lease = LeaseId(change.kv.lease);
                // A key may refer to a lease that no longer exists.
                if lease != LeaseId::NONE && lease::get(&leases, lease).is_some() {
                    sort(Family::LeaseKeys, &Key::LeaseKey { lease, key: &change.kv.key }.bytes(), &lease::ATTACHED);
                }
            }
            if with_history && change.kv.mod_revision > compacted.0 {
                mvcc::import_indexes(&change, &mut |family, key, value| match family {
                    Family::Gone => sort(family, &latest_first(key, &change), value),
                    _ => sort(family, key, value),
                });
            }
            log.as_mut().map_or(Ok(()), |log| log.add(self, &change, place, &mut load.tables))
        })
    }
}

impl PendingLoad {
    /// Completes the store. It is not flushed, and has no members yet (`State::rebootstrap`).
    ///
    /// # Errors
    /// Fails if the temporary file cannot be read, or a quota is invalid.
    pub fn finish(self, progress: &mut dyn FnMut(u64)) -> Result<(), InvalidFile> {
        let Self { engine, mut tables, sorter, quotas, point, bytes_read } = self;
        sorter.finish(|rank, value| {
            // The caller may halt the load in this call.
            progress(bytes_read);
            tables.add_sorted(rank, value);
            Ok(())
        })?;
        engine.ingest(tables.finish());

        let mut batch = Batch::new(engine.view());
        quotas.into_iter().try_for_each(|quota| set_quota(&mut batch, quota))?;
        batch.put(&Key::Meta(MetaKey::Applied), point.into_value());
        engine.write(batch);
        Ok(())
    }
}

/// Writes the records of `log`, each of which includes the version that it replaced.
struct Log {
    importer: LogImporter,
    /// Where the file has the latest version so far of each key.
    latest: KeyMap<Place>,
    read_ahead: ReadAhead,
}

impl Log {
    fn new(compacted: Revision) -> Self {
        Self { importer: LogImporter::new(compacted), latest: KeyMap::new(), read_ahead: ReadAhead::default() }
    }

    fn add(
        &mut self,
        file: &EtcdFile<impl ReadAt>,
        change: &Change,
        place: Place,
        tables: &mut KeyTables,
    ) -> Result<(), InvalidFile> {
        let replaced = self.latest.replace(&change.kv.key, (change.kind == Kind::Put).then_some(place));
        let read = |place| {
            let mut record = file.bolt.read_place(place, &mut self.read_ahead)?;
            let position = record.split_to(schema::PUT_POSITION_BYTES);
            decode_change(&position, record)
        };
        let replaced = replaced.map(read).transpose()?;
        self.importer.add(change, replaced.as_ref(), &mut |family, key, value| tables.add(family, key, value));
        Ok(())
    }
}

/// The sorted tables of the key space.
struct KeyTables {
    tables: Replacement,
    buckets: BucketBuilder,
    last_family: Family,
    last_key: Vec<u8>,
}

impl KeyTables {
    fn new(engine: &Engine) -> Self {
        let tables = engine.replacement();
        Self { tables, buckets: BucketBuilder::default(), last_family: Family::Cur, last_key: Vec::new() }
    }

    /// Adds a record that the sorter has returned.
    fn add_sorted(&mut self, rank: &[u8], value: &[u8]) {
        let (family, key) = (Family::STORED[usize::from(rank[0])], &rank[1..]);
        if family != Family::Gone {
            return self.add(family, key, value);
        }
        let Ok(Key::Idx { key, .. }) = Key::decode(Family::Idx, key) else { unreachable!("see `latest_first`") };
        self.add(family, &key, value);
    }

    /// Keeps only the first record with each key.
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        if family == self.last_family && key == self.last_key {
            return;
        }
        self.last_family = family;
        key.clone_into(&mut self.last_key);

        if family == Family::Cur {
            self.buckets.add(key);
        }
        self.tables.add(family, key, value);
    }

    fn finish(mut self) -> Replacement {
        self.buckets.finish(&mut |family, key, value| self.tables.add(family, key, value));
        self.tables
    }
}

fn rank_of(family: Family, key: &[u8]) -> Rank {
    [&[family as u8], key].concat()
}

/// Orders deletions by key, and those of one key from the latest to the earliest. `gone` keeps only the latest.
fn latest_first(key: &[u8], deletion: &Change) -> Vec<u8> {
    let revision = Revision(i64::MAX - deletion.kv.mod_revision);
    Key::Idx { key: key.into(), revision, sub: Sub(!deletion.sub.0) }.encode()
}

/// Stores a prefix quota, and counts the imported keys under the prefix towards it.
fn set_quota(batch: &mut Batch, QuotaSet { prefix, keys, bytes, writes, .. }: QuotaSet) -> Result<(), InvalidFile> {
    let limits = quotas::Limits { keys, bytes, writes };
    quotas::set(batch, &prefix, limits).map_err(|error| InvalidFile::Damaged(error.to_string()))?;
    // Each call counts one batch of the existing keys. `counted_to` is `None` after the last.
    while quotas::get(batch, &prefix).is_some_and(|quota| quota.counted_to.is_some()) {
        quotas::count(batch, &prefix);
    }
    Ok(())
}
