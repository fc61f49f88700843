//! Returns a stopped member's directory to etcd.
//!
//! A *conversion* creates Conclave's files next to etcd's, and *blocks* etcd with a file that makes it refuse to start.
//! etcd's own files stay unchanged, so they lack every write made since. `conclavectl conversion abandon` and
//! `rollback` call [`EtcdPaths::return_to_etcd`], which counts those writes, deletes Conclave's files and unblocks
//! etcd.
//!
//! During a conversion, the members vote for one of them to convert its data. The others receive that data as a
//! snapshot. The elected member records the data's cluster, index and revision in its identity file, as its *origin*.

use std::{fmt, fs::File, path::Path};

use conclave_node::datadir::{Conversion, DataDirError, OriginKind, etcd};

use super::{ConversionError, EtcdPaths, Phase, io_error};
use crate::{
    inspect::StoppedMember,
    restore::{EtcdDir, LockedFile},
};

/// The writes that a member loses by returning to etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discarded {
    /// The member never appended an entry, so no acknowledged write depends on it.
    Nothing,
    /// The store holds `revisions` revisions since `after`, the revision of the conversion. `unapplied` counts log
    /// entries that the store of a killed member lacks. Each may be one more revision.
    Writes { revisions: i64, after: i64, unapplied: u64 },
    /// Conclave's files cannot be read.
    Unknown,
}

impl fmt::Display for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Nothing => write!(f, "no writes"),
            Self::Unknown => write!(f, "an unknown number of revisions, because Conclave's files cannot be read"),
            Self::Writes { revisions, after, unapplied } => {
                write!(f, "{revisions} revision{} after revision {after}", if revisions == 1 { "" } else { "s" })?;
                if unapplied > 0 {
                    write!(f, " (and up to {unapplied} more in the Raft log)")?;
                }
                write!(f, ", and all changes to leases, users, members and znodes since the conversion")
            }
        }
    }
}

impl EtcdPaths {
    /// Deletes Conclave's files and this member's vote in the conversion, and lets etcd start again.
    ///
    /// # Errors
    /// If the member runs or etcd's files are unusable. Without `discard_writes`, also if writes may be lost.
    pub fn return_to_etcd(&self, discard_writes: bool) -> Result<Discarded, ConversionError> {
        let dir = &self.data_dir;
        let phase = self.phase()?;
        if !self.database().exists() {
            return Err(ConversionError::NoEtcdData(dir.clone()));
        }
        // No conversion has begun, so there is nothing to undo.
        if phase == Phase::Unconverted && !etcd::is_blocked(dir) && Conversion::read(dir)?.is_none() {
            return Ok(Discarded::Nothing);
        }

        // Only a member that has run Raft and appended an entry can hold writes that etcd lacks.
        let discarded = if matches!(phase, Phase::Converted | Phase::Forked) && self.has_appended()? {
            // Conclave's copy is deleted only if etcd's is intact, which `open` checks. The closure ignores its
            // progress reports.
            let etcd = EtcdDir::open(self, &mut |_, _| {})?;
            self.count_writes(etcd.database_revision()).unwrap_or(Discarded::Unknown)
        } else {
            Discarded::Nothing
        };
        if discarded != Discarded::Nothing && !discard_writes {
            return Err(ConversionError::WouldDiscard { discarded, flags: self.flags() });
        }

        let _lock = self.lock_database()?;
        etcd::hand_back(dir, &self.wal())?;
        Ok(discarded)
    }

    /// Locks etcd's database file, so that neither etcd nor a member that waits to convert can use it meanwhile.
    pub(super) fn lock_database(&self) -> Result<LockedFile, ConversionError> {
        let file = File::open(self.database()).map_err(io_error(&self.database()))?;
        LockedFile::try_exclusive(file).ok_or_else(|| ConversionError::InUse(self.data_dir.clone()))
    }

    /// Whether the member's Raft log may hold more than it was created with.
    fn has_appended(&self) -> Result<bool, ConversionError> {
        let member = match StoppedMember::open(&self.data_dir) {
            Ok(member) => member,
            Err(DataDirError::Locked(dir)) => return Err(ConversionError::InUse(dir)),
            // An unreadable directory may hold anything.
            Err(_) => return Ok(true),
        };

        // Find the index at which the log was created. The elected member's log starts after the converted data. That
        // member is recognized by an origin that names its own cluster. The other members' logs start at 0.
        let identity = member.identity();
        let origin = identity.origin.as_ref();
        // A forced recovery also starts a new log, but after writes that etcd may lack. Its origin is excluded, so that
        // such a log does not pass for untouched.
        let converted =
            origin.filter(|origin| origin.cluster == identity.cluster && origin.how != OriginKind::Recovered);
        let created_at = converted.map_or(0, |origin| origin.index.0);

        let Ok(log) = member.log() else { return Ok(true) };
        let (last_index, _) = log.last;
        Ok(last_index.0 != created_at)
    }

    /// Counts the writes since the conversion. Returns `None` if Conclave's files cannot be read.
    fn count_writes(&self, etcd_revision: i64) -> Option<Discarded> {
        let member = StoppedMember::open(&self.data_dir).ok()?;
        let (last_index, _) = member.log().ok()?.last;
        // An empty path selects RocksDB's default place for its diagnostic log.
        let info_log_dir = Path::new("");
        // The store's last applied index and its revision. `None` if no entry is applied, or one is only partly
        // applied.
        let point = member.state(info_log_dir).ok()?.point()?;

        // The revision of the conversion comes from the first of these that exists:
        // 1. The conversion record's `source`, which describes the converted data. A record may lack it.
        // 2. The member's origin, if it was the one elected to convert its data.
        // 3. etcd's database in this directory.
        let source = Conversion::read(&self.data_dir).ok()?.and_then(|conversion| conversion.source);
        // Unlike `has_appended`, this only affects the reported count, and does not exclude `Recovered`. Such an origin
        // names the old cluster, so it matches only if the recovery kept the cluster ID. Case 2 then counts from the
        // recovery.
        let origin = member.identity().origin.as_ref().filter(|origin| origin.cluster == member.identity().cluster);
        let converted_index = source.as_ref().map_or(0, |source| source.index);
        let after = match (source, origin) {
            (Some(source), _) => source.revision,
            (None, Some(origin)) => origin.revision.0,
            (None, None) => etcd_revision,
        };

        // A follower may have been killed before its store held the converted data. The entries up to `converted_index`
        // came from etcd, so they do not count as lost.
        let applied = point.index.0.max(converted_index);
        Some(Discarded::Writes {
            revisions: (point.revision.0 - after).max(0),
            after,
            unapplied: last_index.0.saturating_sub(applied),
        })
    }
}
