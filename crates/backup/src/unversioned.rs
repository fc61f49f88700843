//! Finds out whether a history (the backups of one Raft log) holds znodes or users, whose writes create no revision.
//!
//! If a cluster ID has several histories, a restore chooses the latest, and checks whether an earlier one may hold more
//! data (`selection`). Revisions are not enough for that: a cluster with only znodes stays at revision 1, like an empty
//! one. The Raft indexes of two histories cannot be compared either, so this module looks at the data itself.

use conclave_offline::{
    census::Counts,
    restore::{Until, decode_increment},
};
use conclave_state::state::decode_entry;
use conclave_wire::conclave::{
    admin::v1::LogEntry,
    raft::v1::{ZkCommand, command::Kind, zk_command::Action},
};

use super::{BackupError, Inventory, Location, Manifest, Scope, read, read_increments};

/// The kinds of such data that a history may hold.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unversioned {
    pub(super) znodes: bool,
    pub(super) users: bool,
}

impl Unversioned {
    pub(super) fn of_counts(counts: Counts) -> Self {
        Self { znodes: counts.holds_znodes(), users: counts.users > 0 }
    }

    fn add(&mut self, entry: LogEntry) {
        match decode_entry(entry.data).ok().and_then(|entry| entry.command?.kind) {
            Some(Kind::Zookeeper(ZkCommand { action: Some(action), .. })) => {
                self.znodes |= matches!(action, Action::Write(_) | Action::Import(_) | Action::StagedImport(_));
            }
            Some(Kind::UserAdd(_)) => self.users = true,
            _ => {}
        }
    }
}

impl Inventory {
    /// Like [`Self::read_checked`], and also examines the histories that a later one with the same cluster ID displaces.
    pub async fn read_for_restore(location: &Location) -> Result<Self, BackupError> {
        let mut inventory = Self::read_checked(location, Scope::Current, 1).await?;
        for position in 0..inventory.histories.len() {
            let history = &inventory.histories[position];
            // The full backup that, with its increments, reaches the latest point of this history.
            let backup = &history.furthest().backup;
            let is_displaced =
                inventory.histories[position + 1..].iter().any(|later| later.newest().cluster == backup.cluster);

            // Known znodes already make a restore report this history, so reading its data would change nothing.
            if is_displaced && !history.unversioned.znodes {
                // Assume that unreadable data holds both kinds: it may be repaired, or decrypted with another key.
                let found =
                    inventory.examine(location, backup).await.unwrap_or(Unversioned { znodes: true, users: true });
                inventory.histories[position].unversioned = found;
            }
        }
        Ok(inventory)
    }

    /// Looks for znodes and users in `backup` and in all increments after it.
    async fn examine(&self, location: &Location, backup: &Manifest) -> Result<Unversioned, BackupError> {
        let mut found = Unversioned::of_counts(match backup.counts {
            Some(counts) => counts,
            // This manifest has no counts, so download the snapshot and count its records.
            None => read(location, backup, |_, _| Ok::<_, BackupError>(())).await?,
        });

        read_increments(location, backup, self.chains.increments_to_reach(backup, Until::End)?, |mut bytes| {
            let entries = decode_increment(&mut bytes).expect("the increment was verified").entries;
            entries.into_iter().filter(|entry| !entry.membership).for_each(|entry| found.add(entry));
            Ok::<_, BackupError>(())
        })
        .await?;
        Ok(found)
    }
}
