//! The flags of `restore`, and the task that they ask for.

use clap::Args;
use conclave_operator::resource::{
    ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster, ConclaveOperation, Phase, Place, Restore, RestoreTask,
    Task,
};
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Secret},
    apimachinery::pkg::apis::meta::v1::Time,
    jiff::{SignedDuration, Timestamp},
};
use kube::api::ListParams;

use crate::{Done, backup::LocationArgs, target::TargetCluster};

/// The operation must begin within this time.
const VALIDITY: SignedDuration = SignedDuration::from_hours(1);
const MAX_LISTED_BACKUPS: usize = 20;

// clap would show a doc comment as the command's description.
#[derive(Args)]
pub(crate) struct RestoreArgs {
    /// Restore the writes up to this RFC 3339 time; without increments for it, offer the last stored state before it
    #[arg(long, group = "end", value_name = "TIME", value_parser = time)]
    to_time: Option<Timestamp>,
    /// Restore the writes up to this revision; needs a continuous backup
    #[arg(long, group = "end")]
    to_revision: Option<i64>,
    /// Restore the writes up to this Raft index, which also counts ZooKeeper writes; needs a continuous backup
    #[arg(long, group = "end")]
    to_index: Option<i64>,
    /// Restore the newest stored state, or --backup and all increments that follow it [default without a leader]
    #[arg(long, group = "end")]
    to_end: bool,
    /// Stored name of a backup, from `kubectl get conclavebackups`
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Name of a file from `etcdctl snapshot save` in the location, to restore instead of a backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["end", "backup", "cluster_id"])]
    snapshot: Option<String>,
    /// ID that the cluster had when it was backed up, such as before a quorum recovery [default: its current ID, or the
    /// one that it had at --to-time before a restore]
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// Proceed even if newer data is unusable, or another history of the cluster might be the one that you want
    #[arg(long)]
    allow_incomplete: bool,
    /// Least time between the last old member and the first new one; required without a leader [default: the longest TTL of
    /// a lock's holder]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i32).range(0..))]
    pub(super) wait_seconds: Option<i32>,
    /// Raise the backup's revision by this amount; needed only if the restore asks for `bumpRevision`
    #[arg(long, value_name = "NUMBER")]
    bump_revision: Option<i64>,
    #[command(flatten)]
    pub(super) from: LocationArgs,
    /// Take no backup of the present data, so that the restore cannot be undone
    #[arg(long)]
    pub(super) skip_backup: bool,
    /// Do not ask before replacing the data
    #[arg(long)]
    pub(super) yes: bool,
    // These two belong to the form of 0.7.0, which made a copy.
    #[arg(hide = true)]
    copy: Option<String>,
    #[arg(long, hide = true)]
    members_secret: Option<String>,
}

fn time(text: &str) -> Result<Timestamp, &'static str> {
    text.parse().map_err(|_| "expected a time with a zone, such as 2026-12-24T17:29:59Z")
}

pub(super) fn has_leader(cluster: &ConclaveCluster) -> bool {
    cluster.status.as_ref().is_some_and(|status| status.leader.is_some())
}

impl RestoreArgs {
    /// # Errors
    /// Fails if the arguments ask for a copy, so that such a script cannot replace the original's data.
    pub(crate) fn refuse_copy(&self) -> Done {
        if self.copy.is_none() && self.members_secret.is_none() {
            return Ok(());
        }
        Err("`restore CLUSTER NEW-NAME` and --members-secret are gone, because `restore` now replaces the cluster's own \
             data; to make a copy, run `helm install NEW-NAME` with the original's values and `restore.place`"
            .into())
    }

    pub(super) fn to_time(&self) -> Option<Timestamp> {
        self.to_time
    }

    /// Builds the task, after the checks that need no operator.
    pub(super) async fn task(&self, target: &TargetCluster) -> Done<RestoreTask> {
        let cluster = target.api::<ConclaveCluster>().get(&target.name).await?;
        let now = Timestamp::now();
        self.check(&cluster, &target.name, now)?;
        let replaces = cluster.status.as_ref().and_then(|status| status.cluster_id.clone());
        let replaces =
            replaces.ok_or("the cluster has not started yet; give a new cluster its data with `bootstrap`")?;

        let place = self.from.clone().location(target).await?;
        check_place(target, &place).await?;
        let names_data = self.backup.is_some() || self.snapshot.is_some();
        let names_point = self.to_time.is_some() || self.to_revision.or(self.to_index).is_some() || self.to_end;
        if has_leader(&cluster) && !names_data && !names_point {
            let choices = list_choices(target).await?;
            let advice = "choose with --to-time or --backup, because the newest backup may already hold the damage";
            return Err(format!("{advice}{choices}").into());
        }

        // The location may also hold backups of other clusters.
        let cluster_id = match (&self.cluster_id, self.to_time) {
            (Some(id), _) => Some(id.clone()),
            (None, _) if names_data => None,
            (None, Some(time)) => Some(earlier_id_at(target, time).await?.unwrap_or_else(|| replaces.clone())),
            (None, None) => Some(replaces.clone()),
        };
        let source = Restore {
            place,
            cluster_id,
            snapshot: self.snapshot.clone(),
            backup: self.backup.clone(),
            to_revision: self.to_revision,
            to_time: self.to_time.map(|time| time.to_string()),
            to_index: self.to_index,
            // Without a backup's name, the end is the default.
            to_end: self.to_end && self.backup.is_some(),
            allow_incomplete: self.allow_incomplete,
        };
        Ok(RestoreTask {
            source,
            replaces,
            not_after: Time(now + VALIDITY),
            wait_seconds: self.wait_seconds,
            or_earlier: self.to_time.is_some(),
            bump_revision: self.bump_revision,
            needs_approval: true,
        })
    }

    fn check(&self, cluster: &ConclaveCluster, name: &str, now: Timestamp) -> Done {
        let has_missed_restore = cluster.status.as_ref().is_some_and(|status| status.restore_missed == Some(true));
        let refusal = if let Some(time) = self.to_time.filter(|time| *time > now) {
            format!("{time} is in the future; it is now {now:.0}")
        } else if cluster.spec.paused {
            format!("the cluster is paused; run `kubectl conclave resume {name}` first")
        } else if cluster.spec.hibernate {
            format!("the cluster is hibernated; run `kubectl conclave wake {name}` first")
        } else if has_missed_restore {
            "remove the skipped `bootstrap` (the chart's `restore`) first, because it stops all backups".to_owned()
        } else if !has_leader(cluster) && self.wait_seconds.is_none() {
            "the cluster has no leader to report its locks; set --wait-seconds to the longest TTL of a lock's holder"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(refusal.into())
    }
}

/// Fails if a claim or Secret does not exist, for which the restore's Pod would wait ten minutes. An object that the user
/// may not read is assumed to exist.
async fn check_place(target: &TargetCluster, place: &Place) -> Done {
    if let Some(claim) = &place.claim
        && let Ok(None) = target.api::<PersistentVolumeClaim>().get_metadata_opt(claim).await
    {
        return Err(format!("there is no PersistentVolumeClaim {claim} in {}", target.namespace).into());
    }
    for secret in place.credentials.iter().chain(place.encryption_key_secret.iter().map(|keys| &keys.name)) {
        if let Ok(None) = target.api::<Secret>().get_metadata_opt(secret).await {
            return Err(format!("there is no Secret {secret} in {}", target.namespace).into());
        }
    }
    Ok(())
}

/// Returns the ID that the cluster had at `time`, if a restore has replaced it since.
async fn earlier_id_at(target: &TargetCluster, time: Timestamp) -> Done<Option<String>> {
    let operations = target.api::<ConclaveOperation>().list(&ListParams::default()).await?;
    let later_restores = operations.into_iter().filter_map(|operation| {
        let Task::Restore(task) = operation.spec.task else { return None };
        let finished = operation.status.filter(|status| status.phase == Phase::Succeeded)?.finished_at?.0;
        (operation.spec.cluster == target.name && finished > time).then_some((finished, task.replaces))
    });
    Ok(later_restores.min().map(|(_, replaced)| replaced))
}

/// Lists the stored backups and restorable spans that the resources know of, each on a new line.
async fn list_choices(target: &TargetCluster) -> Done<String> {
    let backups = target.api::<ConclaveBackup>().list(&ListParams::default()).await?;
    let ours = backups.into_iter().filter(|backup| backup.spec.cluster == target.name);
    let mut lines: Vec<_> = ours
        .filter_map(|backup| {
            let status = backup.status?;
            Some(format!("\n  --backup={}  ({}, revision {})", status.name?, status.taken?.0, status.revision?))
        })
        .collect();
    // A name starts with the time of its backup.
    lines.sort();
    lines.drain(..lines.len().saturating_sub(MAX_LISTED_BACKUPS));

    let schedules = target.api::<ConclaveBackupSchedule>().list(&ListParams::default()).await?;
    let ours = schedules.into_iter().filter(|schedule| schedule.spec.cluster == target.name);
    let spans = ours.filter_map(|schedule| schedule.status?.restorable);
    lines.extend(spans.map(|span| format!("\n  --to-time from {} to {}", span.from_time.0, span.to_time.0)));
    Ok(lines.concat())
}
