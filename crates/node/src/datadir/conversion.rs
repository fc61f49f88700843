//! The file `etcd-conversion`, which ties Conclave's files to the etcd files that they replace.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use conclave_storage::fs::RealIo;
use serde::{Deserialize, Serialize};

use super::sealed::{SealError, Sealed};

pub const ETCD_DATABASE: &str = "member/snap/db";
pub const ETCD_WAL: &str = "member/wal";

pub(super) const FILE: Sealed = Sealed {
    name: "etcd-conversion",
    new_name: "etcd-conversion.new",
    copy: None,
    keyword: "conclave-etcd-conversion",
    format: 1,
    max_bytes: 4096,
};

/// Whether `dir` holds the data of an etcd member.
#[must_use]
pub fn has_etcd_data(dir: &Path) -> bool {
    // Data that this user may not read must not look like an empty directory.
    let exists =
        |part| !dir.join(part).symlink_metadata().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied);
    dir.join("member").is_dir() && (exists(ETCD_DATABASE) || exists(ETCD_WAL))
}

/// A conversion that has begun or finished.
#[derive(Serialize, Deserialize)]
pub struct Conversion {
    /// Hash of the start of etcd's database. It covers the meta pages, which every commit changes.
    pub fingerprint: String,
    /// The member to which this one has irrevocably given its vote.
    pub vote: Option<u64>,
}

impl Conversion {
    /// A conversion of the etcd data that `dir` holds now.
    ///
    /// # Errors
    /// If etcd's database cannot be read.
    pub fn new(dir: &Path) -> Result<Self, String> {
        let mut start = Vec::new();
        let read = File::open(dir.join(ETCD_DATABASE)).and_then(|file| file.take(1 << 20).read_to_end(&mut start));
        read.map_err(|error| format!("cannot read {ETCD_DATABASE}: {error}"))?;
        Ok(Self { fingerprint: format!("{:032x}", twox_hash::XxHash3_128::oneshot(&start)), vote: None })
    }

    /// # Errors
    /// If the file exists and cannot be read.
    pub fn read(dir: &Path) -> Result<Option<Self>, String> {
        FILE.read(&RealIo::new(dir)).map_err(|error| match error {
            SealError::Failed(error) => format!("cannot read {}: {error}", FILE.name),
            SealError::Newer(format) => format!("{} has the unknown format {format}", FILE.name),
            SealError::Corrupt(detail) => format!("{} is corrupt: {detail}", FILE.name),
        })
    }

    /// # Errors
    /// If the file cannot be written durably.
    pub fn write(&self, dir: &Path) -> Result<(), String> {
        FILE.write(&RealIo::new(dir), self).map_err(|error| format!("cannot write {}: {error}", FILE.name))
    }
}
