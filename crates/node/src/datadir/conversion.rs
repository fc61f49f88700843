//! The file `etcd-conversion`, which ties Conclave's files to the etcd files that they replace.
//!
//! The members of a stopped etcd cluster elect one *source*, which converts its data. The others receive that as a
//! snapshot (`server::conversion`).

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use conclave_storage::fs::RealIo;
use serde::{Deserialize, Serialize};

use super::{
    DataDirError,
    sealed::{SealError, Sealed},
};

/// etcd's database, relative to the data directory.
pub const DATABASE: &str = "member/snap/db";

/// A *sealed* file holds checksummed JSON, and is replaced atomically by renaming `new_name`.
pub(super) const FILE: Sealed = Sealed {
    name: "etcd-conversion",
    new_name: "etcd-conversion.new",
    copy: None,
    keyword: "conclave-etcd-conversion",
    format: 1,
    max_bytes: 4096,
};

/// A conversion that has begun or finished. A stored record may have only the first two fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Conversion {
    /// Hash of the start of etcd's database. It covers the meta pages, which every commit changes.
    pub fingerprint: String,
    /// The member that this one has voted for as the source.
    pub vote: Option<u64>,
    /// The converted data that this member holds, or waits to receive.
    pub source: Option<ConversionSource>,
    /// Conclave's files are being deleted, so no member may start on them.
    #[serde(default)]
    pub undoing: bool,
}

/// Describes the converted data of the elected member, with which the cluster begins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionSource {
    /// A random number that distinguishes this conversion from abandoned ones of the same cluster.
    pub attempt: u64,
    pub cluster: u64,
    pub member: u64,
    pub voters: Vec<u64>,
    /// Term and index of the end of the member's etcd log.
    pub log_end: (u64, u64),
    /// The Raft index of the converted state.
    pub index: u64,
    pub revision: i64,
    /// An entry after `index` is known to be committed, so a majority of `voters` holds the data.
    pub committed: bool,
}

pub(super) fn failed(dir: &Path, action: &'static str) -> impl Fn(io::Error) -> DataDirError {
    move |source| DataDirError::Failed { path: dir.to_owned(), action, source }
}

impl Conversion {
    /// A conversion of the etcd data that `dir` holds now.
    ///
    /// # Errors
    /// If etcd's database cannot be read.
    pub fn new(dir: &Path) -> Result<Self, DataDirError> {
        let mut start = Vec::new();
        let read = File::open(dir.join(DATABASE)).and_then(|file| file.take(1 << 20).read_to_end(&mut start));
        read.map_err(failed(dir, "read member/snap/db"))?;
        Ok(Self { fingerprint: format!("{:032x}", twox_hash::XxHash3_128::oneshot(&start)), ..Self::default() })
    }

    /// # Errors
    /// If the file exists and cannot be read.
    pub fn read(dir: &Path) -> Result<Option<Self>, DataDirError> {
        if !dir.join(FILE.name).exists() {
            return Ok(None);
        }
        let read = FILE.read(&RealIo::read_only(dir)).map_err(|error| match error {
            SealError::Failed(error) => error,
            SealError::Newer(format) => io::Error::other(format!("it has the unknown format {format}")),
            SealError::Corrupt(detail) => io::Error::other(format!("it is corrupt: {detail}")),
        });
        read.map_err(failed(dir, "read etcd-conversion"))
    }

    /// # Errors
    /// If the file cannot be written durably.
    pub fn write(&self, dir: &Path) -> Result<(), DataDirError> {
        FILE.write(&RealIo::new(dir), self).map_err(failed(dir, "write etcd-conversion"))
    }

    /// The directory of Conclave's Raft log, if it shares `wal_dir` with etcd's WAL.
    #[must_use]
    pub fn log_dir(&self, wal_dir: &Path) -> PathBuf {
        wal_dir.join(format!("conclave-{}", self.fingerprint))
    }
}
