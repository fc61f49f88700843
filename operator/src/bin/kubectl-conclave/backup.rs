//! Creates a `ConclaveBackup`.

use clap::Args;
use conclave_operator::resource::{
    BackupPhase, BackupPod, BackupSpec, BackupStatus, ConclaveBackup, ConclaveBackupSchedule, Place, SecretKey,
    UNOBSERVED,
};
use kube::api::ListParams;

use crate::{
    Done,
    operation::{self, RequestStatus},
    status::size,
    target::TargetCluster,
};

// The backup location. clap would show a doc comment as the command's description.
#[derive(Args, Clone, Default)]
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

impl LocationArgs {
    /// Returns the flags as they were given.
    pub(crate) fn flags(&self) -> Vec<String> {
        let keys = self.encryption_key_secret.as_ref().map(|SecretKey { name, key }| format!("{name}/{key}"));
        let all = [
            ("url", &self.url),
            ("claim", &self.claim),
            ("credentials", &self.credentials),
            ("encryption-key-secret", &keys),
        ];
        all.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value.as_ref()?))).collect()
    }

    /// Returns the location in the flags, or else the one that the cluster's schedules share.
    pub(crate) async fn location(self, target: &TargetCluster) -> Done<Place> {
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
    let name = request(target, to.location(target).await?).await?;
    if !waits {
        operation::print_how_to_follow::<ConclaveBackup>(target, &name);
        return Ok(());
    }

    let stored = follow(target, &name).await?;
    println!(
        "{}: revision {}, {}",
        stored.name.unwrap_or_default(),
        stored.revision.unwrap_or_default(),
        size(stored.bytes.unwrap_or_default().unsigned_abs()),
    );
    Ok(())
}

/// Creates a `ConclaveBackup` that prunes nothing, and returns the resource's name.
pub(crate) async fn request(target: &TargetCluster, place: Place) -> Done<String> {
    let spec = BackupSpec { cluster: target.name.clone(), place, keep: None, pod: BackupPod::default() };
    operation::create(target, ConclaveBackup::new("", spec)).await
}

/// Waits until the backup is stored, and returns its status.
pub(crate) async fn follow(target: &TargetCluster, name: &str) -> Done<BackupStatus> {
    operation::follow(target, name, |backup: &ConclaveBackup| {
        // Until an operator writes a status, the API server shows an `UNOBSERVED` default.
        let status = backup.status.clone().filter(|status| status.observed_generation != Some(UNOBSERVED))?;
        Some(match status.phase {
            BackupPhase::Pending | BackupPhase::Running => RequestStatus::InProgress(status.message),
            BackupPhase::Failed => RequestStatus::Failed(status.message),
            BackupPhase::Succeeded => RequestStatus::Done(status),
        })
    })
    .await
}
