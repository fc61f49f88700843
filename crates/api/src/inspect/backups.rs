//! Remembers the latest backups that this member served.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use conclave_storage::types::Revision;
use conclave_wire::conclave::admin::v1::{ServedBackup, served_backup::Kind};

const MAX_BACKUPS: usize = 10;

#[derive(Default)]
pub(crate) struct Backups(Mutex<VecDeque<ServedBackup>>);

/// A backup that is being sent. It is recorded when dropped, so that a cancelled one is listed too.
pub(crate) struct Transfer<'a> {
    backups: &'a Backups,
    backup: ServedBackup,
}

impl Backups {
    pub(crate) fn begin(&self, kind: Kind, revision: Revision) -> Transfer<'_> {
        Transfer {
            backups: self,
            backup: ServedBackup { kind: kind.into(), revision: revision.0, ..Default::default() },
        }
    }

    pub(super) fn newest_first(&self) -> Vec<ServedBackup> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect()
    }
}

impl Transfer<'_> {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.backup.bytes += bytes as u64;
    }

    pub(crate) fn complete(mut self) {
        self.backup.completed = true;
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        let mut backups = self.backups.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A continuous backup reads the log every few seconds, which would displace all snapshots.
        if self.backup.kind() == Kind::Log {
            backups.retain(|backup| backup.kind() != Kind::Log);
        }
        backups.push_front(ServedBackup { time_ms: chrono::Utc::now().timestamp_millis(), ..self.backup });
        backups.truncate(MAX_BACKUPS);
    }
}
