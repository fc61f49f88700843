//! Finds the stored data that `backup run` continues from when it starts.
//!
//! An *increment* is a stored batch of log entries, and a *chain* is an unbroken series of increments.

use conclave_backup::{Increment, Inventory, Manifest};

use crate::{cli::Schedule, commands::endpoint, invocation::Invocation};

/// Returns the stored backup that this run continues from, and the last increment of its chain.
///
/// A location can hold several *histories*, each with the backups of one Raft log. For example, a cluster that is wiped
/// and bootstrapped again keeps its ID, but starts a new log. If this run continued from a recent backup of the old
/// log, the new cluster would have no backup until `--every` had passed. So this uses the last history that has the
/// cluster's ID and is not ahead of the cluster. If no member responds, it uses the last history.
pub(super) async fn resume_point(
    invocation: &Invocation,
    inventory: &Inventory,
    schedule: &Schedule,
) -> Option<(Manifest, Option<Increment>)> {
    if inventory.histories.is_empty() {
        return None;
    }

    // The first member that responds supplies the cluster's ID, revision and commit index.
    let mut position = None;
    for target in &invocation.config.targets {
        let mut client = endpoint::member_client(invocation, target.clone());
        let deadline = client.deadline();
        if let Ok(status) = endpoint::status(&mut client, deadline).await {
            position = status.header.map(|header| (header, status.raft_index));
            break;
        }
    }

    let history = inventory.histories.iter().rfind(|history| {
        let Manifest { cluster, revision, index, .. } = history.newest();
        position.is_none_or(|(header, committed)| {
            *cluster == format!("{:016x}", header.cluster_id) && *revision <= header.revision && *index <= committed
        })
    })?;

    let with_increments = schedule.increments_every.is_some();
    let base = if with_increments {
        // Take the backup whose increments reach the highest index. On a tie, `max_by_key` returns the newest backup.
        history.bases.iter().max_by_key(|base| base.chain_end.map(|end| end.last))?
    } else {
        history.bases.last()?
    };
    Some((base.backup.clone(), base.chain_end.filter(|_| with_increments)))
}
