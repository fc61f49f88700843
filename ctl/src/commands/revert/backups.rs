//! Chooses and restores the backup that a revert reads.
//!
//! It is the one that `backup restore` would use. If no increments reach the requested point, a restore fails, but a
//! revert has a preview and can be undone. So it takes the last stored state before a time, or reads a revision from
//! the history inside the next backup.

use conclave_backup::{Base, Inventory, Location};
use conclave_offline::restore::Until;
use conclave_storage::types::Revision;

use super::{Job, PREVIEW_FIRST, origin};
use crate::{
    cli::RestoreTarget,
    commands::backup::{Provenance, Scratch, open_location},
    failure::Failure,
};

/// The arguments of the restore.
struct Choice {
    name: Option<String>,
    point: RestoreTarget,
    /// The last backup before the requested revision, if a later one was chosen.
    earlier: Option<String>,
}

/// Also returns the name of a backup to fall back to, in case the restored one has compacted the requested revision.
pub(super) async fn restore(job: &Job, scratch: &Scratch) -> Result<(Provenance, Option<String>), Failure> {
    let args = &job.args;
    let location = open_location("restore", "--from", &args.from.from, &args.from.store)?;
    let mut point = RestoreTarget { to_revision: args.point.to_revision.or(args.rev), ..args.point.clone() };
    // Several clusters can share a location, so the connected one is the default.
    if point.cluster_id.is_none() && args.backup.is_none() && !args.other_cluster {
        point.cluster_id = Some(origin::cluster_name(job.try_read_at(/* revision */ 0).await?.cluster_id));
    }

    let mut choice = Choice { name: args.backup.clone(), point, earlier: None };
    choice.settle_for_nearest(&location).await?;
    let restored = scratch.restore_backup(&location, choice.name.as_deref(), &choice.point).await;
    Ok((restored.map_err(|failure| failure.reworded(with_own_flags))?, choice.earlier))
}

impl Choice {
    /// Names the nearest backup, if none reaches the requested time or revision exactly.
    async fn settle_for_nearest(&mut self, location: &Location) -> Result<(), Failure> {
        let until = match &self.point {
            RestoreTarget { snapshot: None, to_revision: Some(revision), .. } => Until::Revision(Revision(*revision)),
            RestoreTarget { snapshot: None, to_time: Some(time), .. } => Until::Time(time.timestamp_millis()),
            _ => return Ok(()),
        };
        let inventory = Inventory::read_for_restore(location).await?;
        let cluster = self.point.cluster_id.as_deref();
        if self.name.is_none() {
            inventory.check_origin(cluster, /* unattended */ true)?;
        }

        let is_allowed = |base: &&Base| {
            cluster.is_none_or(|id| base.backup.cluster == id)
                && self.name.as_ref().is_none_or(|name| base.backup.name == *name)
        };
        let is_earlier = |base: &&Base| base.backup.is_before(until);
        let reaches = |base: &Base| inventory.chains.increments_to_reach(&base.backup, until).is_ok();
        let all = || inventory.histories.iter().flat_map(|history| &history.bases).filter(is_allowed);
        if all().filter(is_earlier).any(reaches) {
            return Ok(());
        }

        // The most recently written history is last. Only a time may lie before it, because revisions can be reused.
        let is_usable = |base: &Base| is_allowed(&base) && (is_earlier(&base) || self.point.to_time.is_none());
        let Some(history) = inventory.histories.iter().rfind(|history| history.bases.iter().any(is_usable)) else {
            return Ok(());
        };
        let earlier = history.bases.iter().filter(is_allowed).filter(is_earlier).max_by_key(|base| base.end().index);
        let later = history.bases.iter().filter(is_allowed).find(|base| !is_earlier(base));
        match (until, earlier, later) {
            (Until::Time(_), Some(base), _) => {
                let end = base.end();
                eprintln!("No backup reaches that time exactly. The last stored state before it is {end}.");
                self.name = Some(base.backup.name.clone());
                self.point.to_time = None;
                self.point.to_index = Some(end.index).filter(|index| *index > base.backup.index);
            }
            (Until::Revision(_), _, Some(base)) => {
                self.name = Some(base.backup.name.clone());
                self.point.to_revision = None;
                self.earlier = earlier.map(|base| base.backup.name.clone());
            }
            _ => {}
        }
        Ok(())
    }
}

/// Adapts the advice of a restore, which takes a backup's name as an argument and not as a flag.
fn with_own_flags(text: &str) -> String {
    if text.ends_with("--allow-incomplete`.") {
        return "Name the backup that you want with --backup=NAME, or accept this with --allow-incomplete.".to_owned();
    }
    let is_named_point = |part: &str| part.split_once(' ').is_some_and(|(_, flag)| flag.starts_with("--to-"));
    let parts = text.split('`').enumerate().map(|(position, part)| {
        let is_quoted = position % 2 == 1;
        if is_quoted && is_named_point(part) { format!("--backup={part}") } else { part.to_owned() }
    });
    let adapted = parts.collect::<Vec<_>>().join("`");
    if adapted == text {
        adapted
    } else {
        format!("{adapted} (Those flags replace the revision or point that you gave.) {PREVIEW_FIRST}")
    }
}
