//! Deletes the objects that a retention [`Plan`] lists.

use chrono::{DateTime, Utc};

use super::{
    BackupError, Increment, Location, Plan,
    chain::INCREMENTS_DIR,
    name::{Name, Part},
    retention::ABANDONED_AFTER,
};

/// After this many refusals the store probably allows no deletions, and more attempts would delay the next backup.
const MAX_REFUSALS: usize = 1_000;

/// Carries out a plan, and removes stale temporary files. Calls `on_deleted` for each backup or upload, and once for
/// all increments.
///
/// # Errors
/// If any deletion fails. After an object that the store refuses to delete, the others are still deleted, except
/// for the increments that follow a refused backup.
pub async fn sweep<E: From<BackupError>>(
    location: &Location,
    plan: &Plan,
    mut on_deleted: impl FnMut(String) -> Result<(), E>,
) -> Result<(), E> {
    let mut refusals = Refusals::default();
    let mut still_needed = Vec::new();
    for name in &plan.delete {
        if refusals.tolerate(delete_backup(location, name).await)?.is_some() {
            on_deleted(name.to_string())?;
        } else if let Some(position) = plan.chain_positions.get(name) {
            still_needed.push(position);
        }
    }
    for name in &plan.unfinished {
        if refusals.tolerate(delete_unfinished(location, name).await)? == Some(true) {
            on_deleted(name.to_string())?;
        }
    }
    location.remove_stale_temporary_files(|object| Name::of_object(object).is_some());
    location.subdirectory(INCREMENTS_DIR).remove_stale_temporary_files(|object| Increment::parse(object).is_some());

    let mut count = 0;
    for increment in &plan.increments {
        let chain = increment.chain();
        if still_needed.iter().any(|(needed_chain, index)| *needed_chain == chain && increment.last >= *index) {
            continue;
        }
        let existed = refusals.tolerate(increment.delete(location).await)?;
        count += usize::from(existed == Some(true));
    }
    if count > 0 {
        on_deleted(format!("{count} increments"))?;
    }
    Ok(refusals.into_result()?)
}

/// Deletes the manifest first, so that every backup that is listed after an interruption is complete.
async fn delete_backup(location: &Location, name: &Name) -> Result<(), BackupError> {
    location.delete(&name.object(Part::Manifest)).await?;
    location.delete(&name.object(Part::Snapshot)).await.map(drop)
}

/// Returns whether the upload was deleted. Its manifest may have arrived since the listing.
async fn delete_unfinished(location: &Location, name: &Name) -> Result<bool, BackupError> {
    if location.head(&name.object(Part::Manifest)).await?.is_some() {
        return Ok(false);
    }
    location.delete(&name.object(Part::Snapshot)).await
}

/// The deletions that the store has refused.
#[derive(Default)]
struct Refusals {
    first: Option<BackupError>,
    count: usize,
}

impl Refusals {
    /// Records a refusal, and returns `None` for it.
    fn tolerate<T>(&mut self, outcome: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
        match outcome {
            Err(error) if error.is_refusal && self.count < MAX_REFUSALS => {
                self.first.get_or_insert(error);
                self.count += 1;
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }

    fn into_result(self) -> Result<(), BackupError> {
        match self.first {
            None => Ok(()),
            Some(only) if self.count == 1 => Err(only),
            Some(first) => Err(first.within(|text| format!("{} deletions failed; the first: {text}", self.count))),
        }
    }
}

impl Location {
    /// Removes the files that interrupted uploads left in a local directory. Failures are retried on the next prune.
    ///
    /// `object_store` writes an object to `NAME#NUMBER` first, and does not list those files. A file is removed only if
    /// `is_our_object` accepts its `NAME` and it has not changed for [`ABANDONED_AFTER`].
    fn remove_stale_temporary_files(&self, is_our_object: fn(&str) -> bool) {
        let Some(dir) = &self.dir else { return };
        let Ok(entries) = std::fs::read_dir(dir) else { return };
        for entry in entries.flatten() {
            let file = entry.file_name();
            let Some((object, number)) = file.to_str().and_then(|file| file.split_once('#')) else { continue };
            let is_numbered = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
            let is_ours = is_numbered && is_our_object(object);

            let changed = entry.metadata().and_then(|meta| meta.modified());
            if is_ours && changed.is_ok_and(|changed| Utc::now() - DateTime::<Utc>::from(changed) >= ABANDONED_AFTER) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }
}
