//! `backup verify`: reads backups and their increments, and checks them against their manifests.
//!
//! An increment holds the log entries since the previous one. A chain is an unbroken series of increments, which
//! several full backups can share.

use std::path::Path;

use conclave_backup::{Chains, Inventory, Location, Manifest, read, read_increments};
use conclave_offline::{census::Counts, restore::Until};

use super::{fetch::by_name, restore};
use crate::{
    failure::{Failure, code},
    print::{Progress, emit, humanize, warn},
};

/// Reads and verifies a whole backup.
async fn verify_backup(location: &Location, manifest: &Manifest) -> Result<Counts, Failure> {
    let mut progress = Progress::new();
    let total = manifest.archive.bytes;
    read(location, manifest, |_, remaining| {
        progress.show(total - remaining, remaining);
        Ok(())
    })
    .await
}

pub(super) async fn verify(
    location: &Location,
    args: &[String],
    all: bool,
    test_restore_dir: Option<&Path>,
) -> Result<(), Failure> {
    match (args, all) {
        ([], false) => {
            let inventory = Inventory::read_for_restore(location).await?;
            let selection = inventory.select(Until::End)?;
            // The backups that `restore` and `fetch` would use.
            let mut manifests = vec![selection.base.backup.clone(), selection.history.newest().clone()];
            manifests.dedup();
            verify_all(location, &manifests, 0, test_restore_dir).await?;
            // Fail, as a restore would, if the selected backup leaves out data.
            let allow_incomplete = false;
            selection.confirm(allow_incomplete)?.iter().for_each(warn);
            Ok(())
        }
        ([name], false) => verify_all(location, &[by_name(location, name).await?], 0, test_restore_dir).await,
        ([], true) => {
            let inventory = Inventory::read(location).await?;
            let mut failures = 0;
            for entry in &inventory.catalog.backups {
                if let Err(reason) = &entry.state {
                    eprintln!("Error: {} in {}: {reason}", entry.name, location.display());
                    failures += 1;
                }
            }
            let good: Vec<_> = inventory.bases().map(|base| base.backup.clone()).collect();
            verify_all(location, &good, failures, test_restore_dir).await?;
            // Fail, as a restore would, if the location holds no backup.
            inventory.select(Until::End)?;
            Ok(())
        }
        _ => Err(Failure::bad_args("backup verify expects at most one name, or --all")),
    }
}

/// Verifies a backup and its increments up to the log index `until`, and returns a summary. Pass `u64::MAX` to verify
/// all its increments.
pub(super) async fn verify_one(
    location: &Location,
    chains: &Chains,
    manifest: &Manifest,
    until: u64,
) -> Result<String, Failure> {
    let counts = verify_backup(location, manifest).await?;
    let Manifest { name, revision, index, cluster, keys, archive, .. } = manifest;
    let mut text = format!(
        "{name} is sound: revision {revision} of cluster {cluster}, {keys} keys, {counts}, index {index}, {}",
        humanize(archive.bytes)
    );

    let increments = chains.increments_to_reach(manifest, Until::End)?;
    // Include the first increment that reaches `until`.
    let needed = increments.partition_point(|increment| increment.last < until) + 1;
    let increments = &increments[..needed.min(increments.len())];
    let mut progress = Progress::new();
    let mut done = 0;
    read_increments(location, manifest, increments, |_| {
        done += 1;
        progress.report(|| format!("{done} of {} increments", increments.len()));
        Ok::<_, Failure>(())
    })
    .await?;
    if let Some(end) = increments.last() {
        text += &format!("; so are its increments up to revision {}, index {}", end.revision, end.last);
    }
    Ok(text)
}

/// Verifies each backup, and continues after a failure. `failures` starts at the number of backups known to be damaged.
async fn verify_all(
    location: &Location,
    manifests: &[Manifest],
    mut failures: usize,
    test_restore_dir: Option<&Path>,
) -> Result<(), Failure> {
    let chains = Chains::list(location).await?;
    for (position, manifest) in manifests.iter().enumerate() {
        // Backups of one chain share their later increments. Leave those to the next backup of the chain.
        let next = manifests[position + 1..].iter().find(|next| next.chain == manifest.chain);
        let verified = match test_restore_dir {
            Some(dir) => restore::test_restore(location, manifest, dir).await,
            None => verify_one(location, &chains, manifest, next.map_or(u64::MAX, |next| next.index)).await,
        };
        match verified {
            Ok(text) => emit((text + "\n").as_bytes())?,
            // With a single backup, its own error says more than a count.
            Err(failure) if manifests.len() == 1 && failures == 0 => return Err(failure),
            Err(failure) => {
                eprint!("{failure}");
                failures += 1;
            }
        }
    }
    if failures > 0 {
        return Err(Failure::new(code::ERROR, format!("{failures} backups failed verification")));
    }
    Ok(())
}
