//! The `unfinished` marker, which prevents start-up while an offline command modifies the directory. It has a first
//! line `conclave-unfinished FORMAT CRC32C`, then JSON.
//!
//! The command durably creates it first and removes it last. After a crash in between, start-up rejects the directory,
//! and only the same command may resume.

use std::io;

use conclave_state::bump::{self, Bump};
use conclave_storage::{
    fs::LogIo,
    types::{ClusterId, MemberId},
};
use serde::{Deserialize, Serialize};

use super::{
    IdentityError,
    sealed::{SealError, Sealed, from_hex},
};

/// Describes the marker to `sealed`, which adds the checksum line, writes to `new_name` and then renames the file.
pub(super) const FILE: Sealed = Sealed {
    name: "unfinished",
    new_name: "unfinished.new",
    copy: None,
    keyword: "conclave-unfinished",
    format: 1,
    max_bytes: 64 * 1024,
};

/// The operation in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Unfinished {
    /// A restore from a snapshot. The contents are unusable until it completes.
    Restore,
    /// A rebootstrap as a one-member cluster.
    Recover(Successor),
}

/// The member's new identity. Chosen once, so that a retry gives the same result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Successor {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub incarnation: u64,
    /// The requested bump. The rest of the log may yet raise the feature level, which decides how it applies.
    pub bump: Bump,
    /// When the first attempt of the recovery began.
    pub unix_seconds: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "lowercase")]
enum Stored {
    Restore,
    Recover {
        cluster_id: String,
        member_id: String,
        incarnation: String,
        bump_revision: u64,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        bumps_to_clock: bool,
        unix_seconds: u64,
    },
}

impl Unfinished {
    /// Returns the command that completes the operation.
    pub(super) fn command(&self) -> &'static str {
        match self {
            Self::Restore => "`conclavectl snapshot restore` or `conclavectl backup restore`",
            Self::Recover(_) => "`conclavectl recover --new-cluster`",
        }
    }

    /// # Errors
    /// Fails if the file exists but is unreadable or invalid.
    pub(super) fn read(io: &impl LogIo) -> Result<Option<Self>, IdentityError> {
        let read = FILE.read::<Stored>(io).and_then(|stored| stored.map(Stored::unfinished).transpose());
        read.map_err(|error| match error {
            SealError::Failed(source) => IdentityError::Failed("read its file `unfinished`", source),
            SealError::Newer(format) => IdentityError::Newer(format),
            SealError::Corrupt(detail) => IdentityError::CorruptUnfinished(detail),
        })
    }

    /// Writes the marker atomically and durably.
    pub(super) fn write(&self, io: &impl LogIo) -> io::Result<()> {
        FILE.write(io, &Stored::of(self))
    }

    /// Removes the marker. All other changes must already be durable.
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
                bump_revision: match next.bump {
                    Bump::By(amount) => amount,
                    Bump::ToClock => bump::FIXED_AMOUNT,
                },
                bumps_to_clock: next.bump == Bump::ToClock,
                unix_seconds: next.unix_seconds,
            },
        }
    }

    fn unfinished(self) -> Result<Unfinished, SealError> {
        match self {
            Self::Restore => Ok(Unfinished::Restore),
            Self::Recover { cluster_id, member_id, incarnation, bump_revision, bumps_to_clock, unix_seconds } => {
                Ok(Unfinished::Recover(Successor {
                    cluster: ClusterId(from_hex(&cluster_id)?),
                    member: MemberId(from_hex(&member_id)?),
                    incarnation: from_hex(&incarnation)?,
                    bump: if bumps_to_clock { Bump::ToClock } else { Bump::By(bump_revision) },
                    unix_seconds,
                }))
            }
        }
    }
}
