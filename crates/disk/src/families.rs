//! An open database and its column families.
//!
//! An optional family ([`Family::is_optional`]) is created by its first write, and reads as empty until then.

use std::{
    path::Path,
    sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard},
};

use conclave_storage::engine::{Family, FormatGuard, OpenError, backend::RawCursor};
use rocksdb::{BoundColumnFamily, ColumnFamilyDescriptor, DBWithThreadMode, MultiThreaded, Options};
use self_cell::self_cell;

use crate::error::failed;

/// In this mode a family can be created while other threads read.
pub(crate) type Db = DBWithThreadMode<MultiThreaded>;
pub(crate) type Handle<'a> = Arc<BoundColumnFamily<'a>>;
type Handles<'a> = [OnceLock<Handle<'a>>; Family::STORED.len()];

self_cell!(
    /// The database and its handles, which are looked up by name once.
    struct Open {
        owner: Db,
        #[not_covariant]
        dependent: Handles,
    }
);

pub(crate) struct Families {
    open: Open,
    /// The options with which each family is created. They also own its caches and filters, which must live as long as
    /// the database.
    options: [Options; Family::STORED.len()],
    /// Locked exclusively to create a family, and shared by [`Families::freeze`].
    creation: RwLock<()>,
    format_guard: Option<Arc<dyn FormatGuard>>,
}

/// Returns the families to open in `path`: all required ones, and the optional ones that exist.
pub(crate) fn existing(path: &Path) -> Result<Vec<Family>, rocksdb::Error> {
    let names = if path.join("CURRENT").exists() { Db::list_cf(&Options::default(), path)? } else { Vec::new() };
    let exists = |family: &Family| !family.is_optional() || names.iter().any(|name| name == family.name());
    Ok(Family::STORED.into_iter().filter(exists).collect())
}

impl Families {
    pub(crate) fn open(
        path: &Path,
        options: [Options; Family::STORED.len()],
        format_guard: Option<Arc<dyn FormatGuard>>,
        open_db: impl FnOnce(Vec<ColumnFamilyDescriptor>) -> Result<Db, rocksdb::Error>,
    ) -> Result<Self, rocksdb::Error> {
        let describe = |family: Family| ColumnFamilyDescriptor::new(family.name(), options[family as usize].clone());
        let db = open_db(existing(path)?.into_iter().map(describe).collect())?;
        let open = Open::new(db, |db| {
            Family::STORED.map(|family| db.cf_handle(family.name()).map_or_else(OnceLock::new, OnceLock::from))
        });
        Ok(Self { open, options, creation: RwLock::default(), format_guard })
    }

    /// Records that the store has optional families, so that older versions refuse to open it.
    pub(crate) fn raise_format(&self) -> Result<(), OpenError> {
        self.format_guard.as_ref().map_or(Ok(()), |guard| guard.raise_format())
    }

    pub(crate) fn db(&self) -> &Db {
        self.open.borrow_owner()
    }

    pub(crate) fn get(&self, family: Family) -> Option<&Handle<'_>> {
        self.open.with_dependent(|_, handles| handles[family as usize].get())
    }

    pub(crate) fn get_or_create(&self, family: Family) -> &Handle<'_> {
        self.get(family).unwrap_or_else(|| self.create(family))
    }

    #[cold]
    fn create(&self, family: Family) -> &Handle<'_> {
        let _no_flush = self.creation.write().unwrap_or_else(PoisonError::into_inner);
        self.open.with_dependent(|db, handles| {
            handles[family as usize].get_or_init(|| {
                self.raise_format().unwrap_or_else(|error| error.stop());
                db.create_cf(family.name(), &self.options[family as usize])
                    .unwrap_or_else(|error| failed("create a column family", &error));
                db.cf_handle(family.name()).expect("it was just created")
            })
        })
    }

    /// Delays the creation of families. Hold this during any call that may flush.
    ///
    /// RocksDB lists the families to flush before it stops writes. Suppose that, in between, a batch creates a family
    /// and writes to both it and `meta`. The flush would persist only the write to `meta`, so a crash would leave half
    /// of the batch.
    pub(crate) fn freeze(&self) -> RwLockReadGuard<'_, ()> {
        self.creation.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The cursor of a family that does not exist yet.
pub(crate) struct EmptyCursor;

impl RawCursor for EmptyCursor {
    fn valid(&self) -> bool {
        false
    }

    fn key(&self) -> &[u8] {
        unreachable!("the caller checked `valid`")
    }

    fn value(&self) -> &[u8] {
        unreachable!("the caller checked `valid`")
    }

    fn next(&mut self) {}

    fn seek(&mut self, _: &[u8]) {}
}
