//! The file `unfinished`: somebody who is no member works on this folder, and until it is gone no member starts here. A
//! first line `conclave-unfinished FORMAT CRC32C`, then JSON.
//!
//! It is the first thing that such a work makes, durably, and the last that it takes away. So a crash in between leaves a
//! folder that every start refuses, and of which the same work, done again, knows that it may go on.

use std::io;

use serde::{Deserialize, Serialize};

use super::{
    IdentityError,
    sealed::{Sealed, Unsealed, from_hex},
};
use crate::{
    node::log::LogIo,
    types::{ClusterId, MemberId},
};

pub(super) const FILE: Sealed = Sealed {
    name: "unfinished",
    new_name: "unfinished.new",
    copy: None,
    word: "conclave-unfinished",
    format: 1,
    max_bytes: 64 * 1024,
};

/// What is being done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Unfinished {
    /// The folder is being made from an archive: nothing in it is of any use before that is done.
    Restore,
    /// The member in it is becoming the only one of a new cluster.
    Recover(Successor),
}

/// Who the member will be. Drawn once, so that doing it again ends the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Successor {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub incarnation: u64,
    /// What is added to the revision.
    pub bump: u64,
    pub unix_seconds: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "lowercase")]
enum Stored {
    Restore,
    Recover { cluster_id: String, member_id: String, incarnation: String, bump_revision: u64, unix_seconds: u64 },
}

impl Unfinished {
    /// What to type to have it finished.
    pub(super) fn command(&self) -> &'static str {
        match self {
            Self::Restore => "conclavectl snapshot restore",
            Self::Recover(_) => "conclavectl recover --new-cluster",
        }
    }

    /// # Errors
    /// If there is such a file that cannot be read or believed.
    pub(super) fn read(io: &impl LogIo) -> Result<Option<Self>, IdentityError> {
        let read = FILE.read::<Stored>(io).and_then(|stored| stored.map(Stored::unfinished).transpose());
        read.map_err(|error| match error {
            Unsealed::Failed(source) => IdentityError::Failed("read its file `unfinished`", source),
            Unsealed::Newer(format) => IdentityError::Newer(format),
            Unsealed::Corrupt(detail) => IdentityError::CorruptUnfinished(detail),
        })
    }

    /// Puts it in place at once and durably.
    pub(super) fn write(&self, io: &impl LogIo) -> io::Result<()> {
        FILE.write(io, &Stored::of(self))
    }

    /// The work is done: everything else is durable.
    pub(super) fn remove(io: &impl LogIo) -> io::Result<()> {
        io.unlink(FILE.name)?;
        io.sync_dir()
    }
}

impl Stored {
    fn of(unfinished: &Unfinished) -> Self {
        match unfinished {
            Unfinished::Restore => Self::Restore,
            Unfinished::Recover(next) => Self::Recover {
                cluster_id: format!("{:x}", next.cluster.0),
                member_id: format!("{:x}", next.member.0),
                incarnation: format!("{:x}", next.incarnation),
                bump_revision: next.bump,
                unix_seconds: next.unix_seconds,
            },
        }
    }

    fn unfinished(self) -> Result<Unfinished, Unsealed> {
        match self {
            Self::Restore => Ok(Unfinished::Restore),
            Self::Recover { cluster_id, member_id, incarnation, bump_revision, unix_seconds } => {
                Ok(Unfinished::Recover(Successor {
                    cluster: ClusterId(from_hex(&cluster_id)?),
                    member: MemberId(from_hex(&member_id)?),
                    incarnation: from_hex(&incarnation)?,
                    bump: bump_revision,
                    unix_seconds,
                }))
            }
        }
    }
}
