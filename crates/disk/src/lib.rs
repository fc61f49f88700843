//! The RocksDB backend of the storage engine. No other crate of the server uses RocksDB.

mod database;
mod error;
mod families;
mod garbage;
mod heads;
mod manifest;
mod scrub;
mod stores;
mod tables;
#[cfg(test)]
mod tests;
mod tuning;
mod usage;

use std::{path::Path, sync::Arc};

use conclave_storage::engine::{Engine, EngineOptions, OpenError, backend::Opener};

use self::stores::Stores;

/// Opens the store in `path`, creating it if necessary.
///
/// # Errors
/// Fails if the store is locked, corrupt or inaccessible.
pub fn open(path: &Path, options: &EngineOptions) -> Result<Engine, OpenError> {
    Ok(Engine::new(Arc::new(Stores::open(path, options)?), options))
}

/// Opens the last flushed state in `path` read-only. RocksDB's info log goes to `log_dir`.
///
/// # Errors
/// Fails if the store is missing, corrupt or inaccessible.
pub fn open_read_only(path: &Path, options: &EngineOptions, log_dir: &Path) -> Result<Engine, OpenError> {
    Ok(Engine::new(Arc::new(Stores::open_read_only(path, options, log_dir)?), options))
}

/// Opens RocksDB stores for crates that do not depend on this one.
pub struct RocksDb;

impl Opener for RocksDb {
    fn open(&self, path: &Path, options: &EngineOptions) -> Result<Engine, OpenError> {
        open(path, options)
    }

    fn open_read_only(&self, path: &Path, options: &EngineOptions) -> Result<Engine, OpenError> {
        open_read_only(path, options, Path::new(""))
    }
}
