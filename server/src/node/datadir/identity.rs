//! The file `identity`: a first line `conclave-data FORMAT CRC32C`, then JSON for people and tools to read.
//!
//! The format number covers the whole data folder and is read before anything else, so that an older version stops before it misreads a newer layout.

use std::{io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    DataDirError, Origin,
    sealed::{Sealed, Unsealed, from_hex},
};
use crate::{
    node::log::{LogIo, LogOptions},
    types::{ClusterId, MemberId},
};

/// Format of the data folder that this version writes; it reads this one only, as there was none before it.
pub const FORMAT: u32 = 1;
pub(super) const FILE: Sealed = Sealed {
    name: "identity",
    new_name: "identity.new",
    copy: Some("identity.copy"),
    word: "conclave-data",
    format: FORMAT,
    max_bytes: 64 * 1024,
};

/// Who a member is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Drawn at random when the folder is founded. Files that carry another one come from another life or member.
    pub incarnation: u64,
    /// The version that founded the folder; for people.
    pub created_by: String,
    /// Log and state exist.
    pub initialised: bool,
    /// Where the data came from; None: the cluster began empty.
    pub origin: Option<Origin>,
}

impl Identity {
    /// A member that is about to be founded by this version.
    #[must_use]
    pub fn new(cluster: ClusterId, member: MemberId, incarnation: u64) -> Self {
        let created_by = env!("CARGO_PKG_VERSION").to_owned();
        Self { cluster, member, incarnation, created_by, initialised: false, origin: None }
    }

    /// The options with which this member's Raft log must be opened.
    #[must_use]
    pub fn log_options(&self, segment_bytes: u64) -> LogOptions {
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

/// What is wrong with the file, before it is known where it lies.
#[derive(Debug)]
pub enum IdentityError {
    Failed(&'static str, io::Error),
    Newer(u32),
    Corrupt(String),
    CorruptPeers(String),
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

/// The identity in a folder; `None` if there is none.
///
/// # Errors
/// If there is one that cannot be read or believed.
pub fn read_identity(io: &impl LogIo) -> Result<Option<Identity>, IdentityError> {
    let read = FILE.read::<Stored>(io).and_then(|stored| stored.map(Stored::identity).transpose());
    read.map_err(|error| match error {
        Unsealed::Failed(source) => IdentityError::Failed("read its identity file", source),
        Unsealed::Newer(format) => IdentityError::Newer(format),
        Unsealed::Corrupt(detail) => IdentityError::Corrupt(detail),
    })
}

/// Puts the identity in place at once and durably: after a crash there is either the old one or the new one.
///
/// # Errors
/// If a file operation failed; then nothing may rely on the identity, and the process stops.
pub fn write_identity(io: &impl LogIo, identity: &Identity) -> Result<(), IdentityError> {
    let failed = |source| IdentityError::Failed("write its identity file", source);
    FILE.write(io, &Stored::of(identity)).map_err(failed)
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

    fn identity(self) -> Result<Identity, Unsealed> {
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
