//! Judges a schedule by what its backups have stored.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use crate::{
    manifest::backup_for_schedule,
    resource::{BackupPhase, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster},
};

/// Returns the start time of the newest stored backup.
#[must_use]
pub fn last_success(backups: &[ConclaveBackup]) -> Option<Time> {
    backups.iter().filter_map(|backup| backup.status.as_ref()?.taken.clone()).max()
}

/// Describes the newest problem since a backup was last stored. `backups` must be sorted with the oldest first.
#[must_use]
pub fn failure(backups: &[ConclaveBackup]) -> Option<String> {
    let mut unstored = backups.iter().rev().take_while(|backup| !is_stored(backup));
    unstored.find_map(|backup| Some(format!("backup {} has stored nothing: {}", backup.name_any(), problem(backup)?)))
}

/// Describes why the newest successful backup has not pruned, if so. `backups` must be sorted with the oldest first.
#[must_use]
pub fn failed_prune(backups: &[ConclaveBackup]) -> Option<String> {
    let mut statuses = backups.iter().filter_map(|backup| backup.status.as_ref());
    let newest = statuses.rfind(|status| status.phase == BackupPhase::Succeeded)?;
    (!newest.message.is_empty()).then(|| newest.message.clone())
}

/// Returns whether the backup has a problem, and its schedule now has settings that may solve it.
#[must_use]
pub fn is_superseded(backup: &ConclaveBackup, schedule: &ConclaveBackupSchedule) -> bool {
    // The time, 0 here, affects only the backup's name.
    !is_stored(backup) && problem(backup).is_some() && backup.spec != backup_for_schedule(schedule, 0).spec
}

/// Returns whether the schedule has stored a backup since it got its current cluster and location, and since a restore or
/// recovery last replaced that cluster. `backups` must be sorted with the oldest first.
#[must_use]
pub fn has_stored(
    schedule: &ConclaveBackupSchedule,
    cluster: Option<&ConclaveCluster>,
    backups: &[ConclaveBackup],
) -> bool {
    let replaced_at = cluster.and_then(|cluster| cluster.status.as_ref()?.replaced_at.as_ref());
    let is_current =
        |backup: &ConclaveBackup| backup.status.as_ref().and_then(|status| status.taken.as_ref()) >= replaced_at;
    let spec = &schedule.spec;
    let newest_first = backups.iter().rev();
    newest_first
        .take_while(|backup| backup.spec.cluster == spec.cluster && backup.spec.place == spec.place)
        .any(|backup| is_stored(backup) && is_current(backup))
}

fn is_stored(backup: &ConclaveBackup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.name.is_some())
}

/// A backup that is making progress has no message.
fn problem(backup: &ConclaveBackup) -> Option<&str> {
    let status = backup.status.as_ref()?;
    match status.message.as_str() {
        "" => (status.attempts > 1).then_some("it is being retried"),
        message => Some(message),
    }
}
