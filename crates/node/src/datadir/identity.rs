//! The `identity` file: a first line `conclave-data FORMAT CRC32C`, then human-readable JSON.
//!
//! The format number covers the whole data directory and is read first, so that an older version stops before it
//! misreads a newer layout.
//!
//! A directory starts in format 1. It is *raised* to format 2 when the store first needs
//! an optional column family. The store requests that through its [`FormatGuard`].

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use conclave_replica::log::LogOptions;
use conclave_storage::{
    engine::{FormatGuard, OpenError},
    fs::{LogIo, RealIo},
    types::{ClusterId, MemberId},
};
use serde::{Deserialize, Serialize};

use super::{
    DataDirError, Origin,
    sealed::{SealError, Sealed, from_hex},
};

/// The latest data directory format, in which the store may have optional column families.
pub const FORMAT: u32 = 2;
/// A directory keeps format 1 for as long as it can, so that an upgrade can be rolled back.
const FORMAT_1_FILE: Sealed = Sealed { format: 1, ..FILE };
pub(super) const FILE: Sealed = Sealed {
    name: "identity",
    new_name: "identity.new",
    copy: Some("identity.copy"),
    keyword: "conclave-data",
    format: FORMAT,
    max_bytes: 64 * 1024,
};

/// A member's persistent identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Chosen at random when the directory is created. Files with a different value come from another directory or
    /// member.
    pub incarnation: u64,
    /// The version of Conclave that created the directory.
    pub created_by: String,
    /// Whether the first start has created the log and the store. From then on, their absence means that data was lost.
    pub initialised: bool,
    /// Where the data came from; None: the cluster began empty.
    pub origin: Option<Origin>,
}

impl Identity {
    /// Creates the identity of a new member.
    #[must_use]
    pub fn new(cluster: ClusterId, member: MemberId, incarnation: u64) -> Self {
        let created_by = env!("CARGO_PKG_VERSION").to_owned();
        Self { cluster, member, incarnation, created_by, initialised: false, origin: None }
    }

    /// Returns whether the member has changed its version of Conclave since the directory was created.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.created_by != env!("CARGO_PKG_VERSION")
    }

    /// The options with which this member's Raft log must be opened.
    #[must_use]
    pub fn log_options(&self, segment_bytes: u64) -> LogOptions {
        // A restored directory has a log before its member first runs.
        LogOptions { segment_bytes, log_id: self.incarnation, must_exist: self.initialised || self.origin.is_some() }
    }
}

/// Ids in hexadecimal, as etcd's tools print them.
#[derive(Serialize, Deserialize)]
struct Stored {
    cluster_id: String,
    member_id: String,
    incarnation: String,
    created_by: String,
    initialised: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Origin>,
}

/// A file error without the directory's path.
#[derive(Debug)]
pub enum IdentityError {
    Failed(&'static str, io::Error),
    Newer(u32),
    Corrupt(String),
    /// The file `known-peers` is damaged.
    CorruptPeers(String),
    /// The file `unfinished`, which records an interrupted restore or recovery, is damaged.
    CorruptUnfinished(String),
}

impl IdentityError {
    #[must_use]
    pub fn at(self, path: &Path) -> DataDirError {
        let path = path.to_owned();
        match self {
            Self::Failed(action, source) => DataDirError::Failed { path, action, source },
            Self::Newer(found) => DataDirError::NewerFormat { path, found, known: FORMAT },
            Self::Corrupt(detail) => DataDirError::Corrupt { path, detail },
            Self::CorruptPeers(detail) => DataDirError::CorruptPeers { path, detail },
            Self::CorruptUnfinished(detail) => DataDirError::CorruptUnfinished { path, detail },
        }
    }
}

/// Reads a directory's identity, if it has one.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_identity(io: &impl LogIo) -> Result<Option<Identity>, IdentityError> {
    let read = FILE.read::<Stored>(io).and_then(|stored| stored.map(Stored::identity).transpose());
    read.map_err(|error| match error {
        SealError::Failed(source) => IdentityError::Failed("read its identity file", source),
        SealError::Newer(format) => IdentityError::Newer(format),
        SealError::Corrupt(detail) => IdentityError::Corrupt(detail),
    })
}

/// Replaces the identity atomically and durably, and keeps the directory's format.
///
/// # Errors
/// Fails if a file operation fails. The stored identity is then uncertain, and the process must stop.
pub fn write_identity(io: &impl LogIo, identity: &Identity) -> Result<(), IdentityError> {
    write_in_format(io, identity, is_raised(io)?)
}

fn write_in_format(io: &impl LogIo, identity: &Identity, is_raised: bool) -> Result<(), IdentityError> {
    let failed = |source| IdentityError::Failed("write its identity file", source);
    let file = if is_raised { FILE } else { FORMAT_1_FILE };
    file.write(io, &Stored::of(identity)).map_err(failed)
}

/// Returns whether the stored format is above 1. It reads the file as format 1, which fails with `Newer` in that case.
fn is_raised(io: &impl LogIo) -> Result<bool, IdentityError> {
    match FORMAT_1_FILE.read::<Stored>(io) {
        Err(SealError::Failed(source)) => Err(IdentityError::Failed("read its identity file", source)),
        read => Ok(matches!(read, Err(SealError::Newer(_)))),
    }
}

/// Lets the store raise the data directory at this path from format 1 to [`FORMAT`].
#[derive(Debug)]
pub(crate) struct DirectoryFormat(pub(crate) PathBuf);

impl FormatGuard for DirectoryFormat {
    fn raise_format(&self) -> Result<(), OpenError> {
        let io = RealIo::new(&self.0);
        let failed = |error: IdentityError| OpenError::Io(error.at(&self.0).to_string());
        match read_identity(&io).map_err(failed)? {
            Some(identity) if !is_raised(&io).map_err(failed)? => {
                FILE.write(&io, &Stored::of(&identity)).map_err(|error| OpenError::io(&self.0, &error))
            }
            _ => Ok(()),
        }
    }
}

/// The format of a data directory that is being built, and has no identity file to record it in yet.
#[derive(Debug, Default)]
pub(super) struct PendingFormat {
    is_raised: AtomicBool,
}

impl PendingFormat {
    /// Writes the directory's first identity, in the format that its store needs.
    pub(super) fn write_identity(&self, io: &impl LogIo, identity: &Identity) -> Result<(), IdentityError> {
        write_in_format(io, identity, self.is_raised.load(Relaxed))
    }
}

impl FormatGuard for PendingFormat {
    fn raise_format(&self) -> Result<(), OpenError> {
        self.is_raised.store(true, Relaxed);
        Ok(())
    }
}

impl Stored {
    fn of(identity: &Identity) -> Self {
        Self {
            cluster_id: format!("{:x}", identity.cluster.0),
            member_id: format!("{:x}", identity.member.0),
            incarnation: format!("{:x}", identity.incarnation),
            created_by: identity.created_by.clone(),
            initialised: identity.initialised,
            origin: identity.origin.clone(),
        }
    }

    fn identity(self) -> Result<Identity, SealError> {
        Ok(Identity {
            cluster: ClusterId(from_hex(&self.cluster_id)?),
            member: MemberId(from_hex(&self.member_id)?),
            incarnation: from_hex(&self.incarnation)?,
            created_by: self.created_by,
            initialised: self.initialised,
            origin: self.origin,
        })
    }
}
