//! Creates a `ConclaveBackup`, or a new cluster from a backup.

use clap::Args;
use conclave_operator::resource::{
    BackupPhase, BackupPod, BackupSpec, BackupStatus, Bootstrap, ClusterSpec, ConclaveBackup, ConclaveBackupSchedule,
    ConclaveCluster, ConclaveUser, Place, Restore, SecretKey, ServiceType, UNOBSERVED, UserSpec, declared_users,
};
use kube::{
    ResourceExt,
    api::{ListParams, PostParams},
};

use crate::{
    Done, change,
    operation::{RequestStatus, submit},
    status::size,
    target::TargetCluster,
};

// The backup location. clap would show a doc comment as the command's description.
#[derive(Args)]
pub(crate) struct LocationArgs {
    /// Bucket URL: s3://bucket/prefix, gs://bucket/prefix or az://container/prefix. Defaults to the location in the
    /// cluster's ConclaveBackupSchedule
    #[arg(long, conflicts_with = "claim")]
    url: Option<String>,
    /// Name of a PersistentVolumeClaim
    #[arg(long)]
    claim: Option<String>,
    /// Name of the Secret with the bucket's credentials
    #[arg(long, requires = "url")]
    credentials: Option<String>,
    /// Secret and key that hold the encryption keys
    #[arg(long, value_name = "SECRET/KEY", value_parser = secret_key)]
    encryption_key_secret: Option<SecretKey>,
}

fn secret_key(text: &str) -> Result<SecretKey, &'static str> {
    let (name, key) = text.split_once('/').ok_or("expected SECRET/KEY")?;
    Ok(SecretKey { name: name.to_owned(), key: key.to_owned() })
}

// Which state to restore.
#[derive(Args)]
pub(crate) struct Point {
    /// Stored name of the backup, from `kubectl get conclavebackups` [default: this cluster's newest]
    #[arg(long)]
    backup: Option<String>,
    /// ID that the cluster had when it was backed up, such as before a quorum recovery [default: its current ID]
    #[arg(long)]
    cluster_id: Option<String>,
    /// Restore the writes up to this RFC 3339 time; needs a continuous backup
    #[arg(long, group = "end")]
    to_time: Option<String>,
    /// Restore the writes up to this revision; needs a continuous backup
    #[arg(long, group = "end")]
    to_revision: Option<i64>,
    /// Restore the writes up to this Raft index, which also counts ZooKeeper writes; needs a continuous backup
    #[arg(long, group = "end")]
    to_index: Option<i64>,
    /// Restore --backup and all increments that follow it
    #[arg(long, group = "end", requires = "backup")]
    to_end: bool,
    /// Proceed even if newer data is unusable, or another history of the cluster might be the one that you want
    #[arg(long)]
    allow_incomplete: bool,
}

impl LocationArgs {
    /// Returns the location in the flags, or else the one that the cluster's schedules share.
    async fn location(self, target: &TargetCluster) -> Done<Place> {
        let Self { url, claim, credentials, encryption_key_secret } = self;
        if url.is_some() || claim.is_some() {
            return Ok(Place { url, claim, credentials, encryption_key_secret, ..Place::default() });
        }

        let schedules = target.api::<ConclaveBackupSchedule>().list(&ListParams::default()).await?;
        let ours = schedules.items.into_iter().filter(|schedule| schedule.spec.cluster == target.name);
        let mut locations: Vec<_> = ours.map(|schedule| schedule.spec.place).collect();
        locations.dedup();
        match locations.pop() {
            Some(location) if locations.is_empty() => Ok(Place {
                encryption_key_secret: encryption_key_secret.or(location.encryption_key_secret),
                ..location
            }),
            Some(_) => Err("this cluster has several backup locations; choose one with --url or --claim".into()),
            None => Err("this cluster has no ConclaveBackupSchedule; give the location with --url or --claim".into()),
        }
    }
}

/// Takes a backup of the cluster and prints its name.
///
/// # Errors
/// Returns the reason if the backup fails.
pub(crate) async fn take(target: &TargetCluster, to: LocationArgs, waits: bool) -> Done {
    let spec = BackupSpec {
        cluster: target.name.clone(),
        place: to.location(target).await?,
        keep: None,
        pod: BackupPod::default(),
    };
    // `submit` generates the name. Until an operator writes a status, the API server shows an `UNOBSERVED` default.
    submit(target, ConclaveBackup::new("", spec), waits, |backup| {
        let operator_status = backup.status.clone().filter(|status| status.observed_generation != Some(UNOBSERVED));
        operator_status.map(request_status)
    })
    .await
}

fn request_status(status: BackupStatus) -> RequestStatus {
    match status.phase {
        BackupPhase::Pending | BackupPhase::Running => RequestStatus::InProgress(status.message),
        BackupPhase::Failed => RequestStatus::Failed(status.message),
        BackupPhase::Succeeded => RequestStatus::Done(format!(
            "{}: revision {}, {}",
            status.name.unwrap_or_default(),
            status.revision.unwrap_or_default(),
            size(status.bytes.unwrap_or_default().unsigned_abs()),
        )),
    }
}

/// Creates a cluster with this cluster's spec and users, restored from one of its backups.
///
/// # Errors
/// Fails if the name is taken, also by leftover claims, or the cluster cannot start.
pub(crate) async fn restore(
    target: &TargetCluster,
    name: String,
    from: LocationArgs,
    point: Point,
    members_secret: Option<String>,
    waits: bool,
) -> Done {
    let place = from.location(target).await?;
    let clusters = target.api::<ConclaveCluster>();
    let ConclaveCluster { mut spec, status, .. } = clusters.get(&target.name).await?;
    for warning in adapt_for_copy(&mut spec, members_secret)? {
        eprintln!("Warning: {warning}");
    }

    let Point { backup, cluster_id, to_time, to_revision, to_index, to_end, allow_incomplete } = point;
    let mut restore = Restore {
        place,
        backup,
        cluster_id,
        to_time,
        to_revision,
        to_index,
        to_end,
        allow_incomplete,
        ..Restore::default()
    };

    // The location may also hold backups of other clusters, so the restore selects by name or by cluster ID. A name is
    // preferred, because every version of the image supports it.
    let wants_newest =
        restore.backup.is_none() && restore.to_time.is_none() && to_revision.is_none() && to_index.is_none();
    if wants_newest && restore.cluster_id.is_none() {
        let schedules = target.api::<ConclaveBackupSchedule>().list(&ListParams::default()).await?;
        // A continuous backup creates no `ConclaveBackup`s, so they would not show the newest data.
        let is_continuous =
            schedules.iter().any(|schedule| schedule.spec.cluster == target.name && schedule.spec.continuous.is_some());
        if !is_continuous {
            let backups = target.api::<ConclaveBackup>().list(&ListParams::default()).await?.items;
            restore.backup = newest(backups, &target.name, &restore.place);
        }
    }
    if restore.backup.is_none() && restore.cluster_id.is_none() {
        let id = status.and_then(|status| status.cluster_id);
        restore.cluster_id = Some(id.ok_or("the cluster's status has no ID; choose a backup with --backup")?);
    }

    spec.bootstrap = Some(Bootstrap { restore });
    let created = clusters.create(&PostParams::default(), &ConclaveCluster::new(&name, spec)).await?;
    copy_users(target, &created).await?;
    if !waits {
        return Ok(());
    }
    let new = TargetCluster { client: target.client.clone(), namespace: target.namespace.clone(), name };
    change::settled(&new, created.metadata.generation).await?;

    if clusters.get(&new.name).await?.status.is_some_and(|status| status.restore_skipped) {
        let name = &new.name;
        return Err(
            format!("nothing was restored, because {name} resumed from the claims of an earlier cluster").into()
        );
    }
    Ok(())
}

/// Changes the settings that a restored copy cannot share with the original cluster, and returns warnings for the user.
pub(crate) fn adapt_for_copy(spec: &mut ClusterSpec, members_secret: Option<String>) -> Done<Vec<&'static str>> {
    spec.hibernate = false;
    spec.paused = false;

    let mut warnings = Vec::new();
    match (&mut spec.tls.secrets, members_secret) {
        (Some(secrets), Some(name)) => secrets.members = name,
        (Some(_), None) => warnings.push(
            "without --members-secret, the new cluster starts only if the original's certificate also has its names",
        ),
        (None, Some(_)) => return Err("--members-secret needs a cluster whose tls.mode is Secrets".into()),
        (None, None) => {}
    }

    // An annotation can claim the original's DNS name or address. Another may be all that keeps a load balancer
    // private, so a Service that loses its annotations must not be exposed.
    if !spec.service.annotations.is_empty() {
        spec.service.annotations.clear();
        spec.service.kind = ServiceType::ClusterIP;
        spec.service.load_balancer_source_ranges.clear();
        warnings.push(
            "the new cluster gets a ClusterIP Service without the original's annotations, which could divert the \
             original's clients; set spec.service to expose it",
        );
    }
    Ok(warnings)
}

/// Declares the cluster's users for its restored copy.
async fn copy_users(target: &TargetCluster, restored: &ConclaveCluster) -> Done {
    let api = target.api::<ConclaveUser>();
    let all = api.list(&ListParams::default()).await?.items;
    let cluster = restored.name_any();
    let originals: Vec<_> = all.iter().filter(|user| user.spec.cluster == target.name).cloned().collect();
    for (name, original) in declared_users(&originals) {
        let is_declared = all.iter().any(|user| user.spec.cluster == cluster && user.user_name() == name);
        if is_declared {
            continue;
        }
        let spec = UserSpec { cluster: cluster.clone(), user_name: Some(name), ..original.spec.clone() };
        let copy = ConclaveUser::new(&format!("{cluster}.{}", original.name_any()), spec);
        api.create(&PostParams::default(), &copy).await?;
    }
    Ok(())
}

/// The stored name of the cluster's newest backup in this location.
fn newest(backups: Vec<ConclaveBackup>, cluster: &str, location: &Place) -> Option<String> {
    let is_same_location = |other: &Place| {
        (&other.url, &other.claim, &other.endpoint) == (&location.url, &location.claim, &location.endpoint)
    };
    let ours =
        backups.into_iter().filter(|backup| backup.spec.cluster == cluster && is_same_location(&backup.spec.place));
    // A name starts with the time of its backup, so the greatest name is the newest.
    ours.filter_map(|backup| backup.status?.name).max()
}
