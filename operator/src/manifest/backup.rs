//! Builds the Pods that back up a cluster with conclavectl, and those that restore a backup onto a member's disk.
//!
//! `inherit` gives a backup Pod the members' labels, annotations, node affinity and resource limits, unless the
//! backup's own `spec.pod` overrides them.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        Container, EnvFromSource, EnvVar, PersistentVolumeClaimVolumeSource, Pod, PodSpec, ResourceRequirements,
        SecretEnvSource, SecretVolumeSource, Volume, VolumeMount,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::{
    APPLIED, BACKUP_STATUS_PORT, CLIENT_PORT, hash, inherit,
    labels::{CLUSTER, Names, SERIAL, owned_by},
    pod::{DATA_DIR, common_spec, data_mount, data_volume, image},
    pod_resources,
    secret::{CERTIFICATE, KEY, TRUSTED, tls_volume},
    security::restricted,
};
use crate::{
    plan::Serial,
    resource::{
        Auth, BackupPod, BackupSpec, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster, Continuous, Keep, Place,
        Restore, RestoreTask, TlsMode,
    },
};

/// Pod label: the `ConclaveBackup` that the Pod belongs to.
pub const BACKUP: &str = "conclave.dev/backup";
/// Pod label: the attempt number.
const ATTEMPT: &str = "conclave.dev/attempt";
/// Label on a `ConclaveBackup` or the Pod of a continuous backup: the `ConclaveBackupSchedule` that created it.
pub const SCHEDULE: &str = "conclave.dev/schedule";
/// Container names.
pub(crate) const STORE: &str = "store";
pub(crate) const PRUNE: &str = "prune";
pub(crate) const RESTORE: &str = "restore";
/// The first version whose `backup restore` has the flag `--report`.
pub(crate) const REPORTS_RESTORES_SINCE: &str = "0.8.0";
/// Kubernetes reads a container's termination message from this file.
const TERMINATION_LOG: &str = "/dev/termination-log";
const CREDENTIALS_DIR: &str = "/run/credentials";
const ENCRYPTION_DIR: &str = "/run/encryption";
const CLIENT_DIR: &str = "/run/client";
const BACKUPS_DIR: &str = "/backups";
/// A backup that takes longer is considered hung.
pub(crate) const MAX_DURATION_S: i64 = 24 * 3600;

#[derive(Clone, Copy, PartialEq, Eq)]
enum MountMode {
    ReadOnly,
    ReadWrite,
}

/// The flags, environment and volumes that conclavectl needs to reach a cluster or backup location.
#[derive(Default)]
struct Access {
    flags: Vec<String>,
    environment: Vec<EnvFromSource>,
    volumes: Vec<Volume>,
    mounts: Vec<VolumeMount>,
}

impl Access {
    fn mount(&mut self, volume: Volume, path: &str, mode: MountMode) {
        self.mounts.push(VolumeMount {
            name: volume.name.clone(),
            mount_path: path.to_owned(),
            read_only: (mode == MountMode::ReadOnly).then_some(true),
            ..VolumeMount::default()
        });
        self.volumes.push(volume);
    }

    fn mount_secret(&mut self, name: &str, secret: String, path: &str) {
        let files = SecretVolumeSource { secret_name: Some(secret), ..SecretVolumeSource::default() };
        let volume = Volume { name: name.to_owned(), secret: Some(files), ..Volume::default() };
        self.mount(volume, path, MountMode::ReadOnly);
    }
}

/// Returns access to the cluster through its client Service.
fn cluster_access(cluster: &ConclaveCluster) -> Access {
    let names = Names::of(cluster);
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let endpoint = format!("--endpoints={}://{name}.{namespace}.svc:{CLIENT_PORT}", names.scheme());
    let mut access = Access { flags: vec![endpoint], ..Access::default() };
    if names.has_tls() {
        // A backup reads all keys. With auth enabled, most clients may not do that, so the Pod presents the members'
        // certificate, provided that the operator issues it.
        let uses_member_certificate = cluster.spec.auth == Auth::Enabled && cluster.spec.tls.mode == TlsMode::Auto;
        let secret = if uses_member_certificate { names.members_secret() } else { names.client_secret() };
        access.mount(tls_volume(cluster, "client", secret, None), CLIENT_DIR, MountMode::ReadOnly);
        let files = [("cacert", TRUSTED), ("cert", CERTIFICATE), ("key", KEY)];
        access.flags.extend(files.map(|(flag, file)| format!("--{flag}={CLIENT_DIR}/{file}")));
    }
    access
}

/// Returns access to a backup location, passed in `flag`. `mode` applies if the location is a volume claim.
fn location_access(location: &Place, flag: &str, mode: MountMode) -> Access {
    let mut access = Access::default();
    if let Some(claim) = &location.claim {
        let claim = PersistentVolumeClaimVolumeSource { claim_name: claim.clone(), read_only: None };
        let volume = Volume { name: "backups".to_owned(), persistent_volume_claim: Some(claim), ..Volume::default() };
        access.mount(volume, BACKUPS_DIR, mode);
    }
    if let Some(secret) = &location.credentials {
        access.mount_secret("credentials", secret.clone(), CREDENTIALS_DIR);
        let variables = SecretEnvSource { name: secret.clone(), optional: None };
        access.environment.push(EnvFromSource { secret_ref: Some(variables), ..EnvFromSource::default() });
    }
    if let Some(secret) = &location.encryption_key_secret {
        access.mount_secret("encryption", secret.name.clone(), ENCRYPTION_DIR);
        access.flags.push(format!("--encryption-key-file={ENCRYPTION_DIR}/{}", secret.key));
    }

    let url = location.url.clone().unwrap_or_else(|| format!("file://{BACKUPS_DIR}"));
    access.flags.push(format!("{flag}={url}"));
    access.flags.extend(location.endpoint.as_ref().map(|endpoint| format!("--store-endpoint={endpoint}")));
    access.flags.extend(location.authority.as_ref().map(|key| format!("--store-cacert={CREDENTIALS_DIR}/{key}")));
    access
}

/// Builds a conclavectl container of the cluster's version. On failure, its last output becomes the termination
/// message.
fn conclavectl(
    cluster: &ConclaveCluster,
    name: &str,
    command: &[&str],
    access: &[&Access],
    resources: Option<ResourceRequirements>,
) -> Container {
    let (image, pull_policy) = image(cluster);
    let flags = access.iter().flat_map(|access| access.flags.iter().cloned());
    Container {
        name: name.to_owned(),
        image: Some(image),
        image_pull_policy: Some(pull_policy),
        command: Some(vec!["conclavectl".to_owned()]),
        args: Some(command.iter().map(|word| (*word).to_owned()).chain(flags).collect()),
        env_from: Some(access.iter().flat_map(|access| access.environment.iter().cloned()).collect()),
        volume_mounts: Some(access.iter().flat_map(|access| access.mounts.iter().cloned()).collect()),
        resources,
        security_context: Some(restricted()),
        termination_message_path: Some(TERMINATION_LOG.to_owned()),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Container::default()
    }
}

/// Builds a Pod that takes a backup and then prunes according to `keep`. It never restarts: the operator decides
/// whether to retry.
#[must_use]
pub fn backup(cluster: &ConclaveCluster, backup: &ConclaveBackup, attempt: i32) -> Pod {
    let location = &backup.spec.place;
    let from = cluster_access(cluster);
    let to = location_access(location, "--to", MountMode::ReadWrite);
    let resources = Some(inherit::resources(cluster, &backup.spec.pod));
    // The operator reads the backup's manifest from the container's termination message.
    let manifest = format!("--manifest={TERMINATION_LOG}");
    let store =
        conclavectl(cluster, STORE, &["backup", "create", "--verify", &manifest], &[&from, &to], resources.clone());
    let prune = backup.spec.keep.map(|keep| {
        let retention_flags = retention_flags(keep);
        let command: Vec<_> =
            ["backup", "prune"].into_iter().chain(retention_flags.iter().map(String::as_str)).collect();
        // Other clusters may store their backups in the same place.
        let id = cluster.status.as_ref().and_then(|status| status.cluster_id.clone());
        let name = "CONCLAVE_PRUNE_CLUSTER_ID".to_owned();
        let env = id.map(|id| vec![EnvVar { name, value: Some(id), ..EnvVar::default() }]);
        let backups = location_access(location, "--from", MountMode::ReadWrite);
        Container { env, ..conclavectl(cluster, PRUNE, &command, &[&backups], resources) }
    });

    // Storing in an init container ensures that nothing is pruned unless the new backup exists.
    let (init_containers, main) = match prune {
        Some(prune) => (Some(vec![store]), prune),
        None => (None, store),
    };
    let spec = PodSpec {
        init_containers,
        containers: vec![main],
        volumes: Some([from.volumes, to.volumes].concat()),
        restart_policy: Some("Never".to_owned()),
        active_deadline_seconds: Some(MAX_DURATION_S),
        ..common_spec(cluster)
    };
    let labels = [(BACKUP, backup.name_any()), (ATTEMPT, attempt.to_string())];
    let metadata = owned_meta(backup, format!("{}-attempt{attempt}", backup.name_any()), labels);
    inherit::pod(cluster, &backup.spec.pod, metadata, spec)
}

/// The long-running Pod of a continuous backup. An annotation holds its hash, to detect when it is outdated.
#[must_use]
pub fn continuous(cluster: &ConclaveCluster, schedule: &ConclaveBackupSchedule, intervals: Continuous) -> Pod {
    let from = cluster_access(cluster);
    let to = location_access(&schedule.spec.place, "--to", MountMode::ReadWrite);
    let mut flags = schedule.spec.keep.map(retention_flags).unwrap_or_default();
    flags.push(format!("--every={}s", intervals.full_every_seconds));
    flags.push(format!("--increments-every={}s", intervals.increment_every_seconds));
    let command: Vec<_> = ["backup", "run", "--verify"].into_iter().chain(flags.iter().map(String::as_str)).collect();

    let resources = Some(inherit::resources(cluster, &schedule.spec.pod));
    let name = "CONCLAVE_BACKUP_STATUS_PORT".to_owned();
    let value = Some(BACKUP_STATUS_PORT.to_string());
    let env = Some(vec![EnvVar { name, value, ..EnvVar::default() }]);
    let spec = PodSpec {
        containers: vec![Container { env, ..conclavectl(cluster, STORE, &command, &[&from, &to], resources) }],
        volumes: Some([from.volumes, to.volumes].concat()),
        restart_policy: Some("Always".to_owned()),
        ..common_spec(cluster)
    };
    let metadata =
        owned_meta(schedule, format!("{}-continuous", schedule.name_any()), [(SCHEDULE, schedule.name_any())]);
    let mut pod = inherit::pod(cluster, &schedule.spec.pod, metadata, spec);

    // conclavectl reads its certificates once. This condition's message changes when they are renewed or rotated, so
    // hashing it gets the Pod replaced then.
    let conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    let certificates: Vec<_> = conditions
        .filter(|condition| condition.type_ == "CertificatesReady")
        .map(|condition| &condition.message)
        .collect();
    let hash = format!("{:016x}", hash(&json!([pod, certificates])));
    pod.annotations_mut().insert(APPLIED.to_owned(), hash);
    pod
}

fn retention_flags(keep: Keep) -> Vec<String> {
    let last = keep.last.map(|last| format!("--keep-last={last}"));
    last.into_iter().chain(keep.days.map(|days| format!("--keep-days={days}"))).collect()
}

/// Returns a Pod's attempt number.
#[must_use]
pub fn attempt_of(pod: &Pod) -> Option<i32> {
    pod.labels().get(ATTEMPT)?.parse().ok()
}

/// Builds the backup due at `time_s`. Its name is deterministic, which prevents duplicates.
#[must_use]
pub fn backup_for_schedule(schedule: &ConclaveBackupSchedule, time_s: u64) -> ConclaveBackup {
    let spec = BackupSpec {
        cluster: schedule.spec.cluster.clone(),
        place: schedule.spec.place.clone(),
        keep: schedule.spec.keep,
        pod: schedule.spec.pod.clone(),
    };
    let name = format!("{}-{}", schedule.name_any(), time_s / 60);
    let metadata = owned_meta(schedule, name, [(SCHEDULE, schedule.name_any())]);
    ConclaveBackup { metadata, ..ConclaveBackup::new("", spec) }
}

/// Returns metadata for an object that is deleted with `owner`.
fn owned_meta<K, const N: usize>(owner: &K, name: String, labels: [(&str, String); N]) -> ObjectMeta
where
    K: Resource<DynamicType = ()>,
{
    let labels: BTreeMap<_, _> = labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    ObjectMeta {
        name: Some(name),
        namespace: owner.namespace(),
        labels: Some(labels),
        owner_references: owned_by(owner),
        ..ObjectMeta::default()
    }
}

/// Identifies the cluster's `bootstrap`, if it has one. The result is stored, so it must not change between releases.
#[must_use]
pub fn bootstrap_hash(cluster: &ConclaveCluster) -> Option<String> {
    cluster.spec.bootstrap.as_ref().map(|bootstrap| format!("{:016x}", hash(&json!(bootstrap))))
}

/// Adds a restore init container to the bootstrap Pod. It does nothing if the disk already holds a member, so restarts
/// are safe. `seed` is the serial of the cluster's first member, and `token` is its initial cluster token.
pub(super) fn add_restore_container(
    pod: &mut PodSpec,
    cluster: &ConclaveCluster,
    seed: Serial,
    token: u64,
    source: &Restore,
) {
    let (restore, volumes) = restore_container(cluster, seed, token, source);
    pod.init_containers.get_or_insert_default().push(restore);
    pod.volumes.get_or_insert_default().extend(volumes);
}

/// Builds the Pod of a restore operation, which fills the disk of `seed` and exits. `token` is the new cluster's initial
/// cluster token.
///
/// It runs beside the old members. So like a backup Pod, it lacks the labels and rules that keep members apart.
#[must_use]
pub fn restore_pod(cluster: &ConclaveCluster, seed: Serial, token: u64, task: &RestoreTask) -> Pod {
    let names = Names::of(cluster);
    let (mut restore, mut volumes) = restore_container(cluster, seed, token, &task.source);
    let arguments = restore.args.get_or_insert_default();
    arguments.extend((task.or_earlier && task.source.to_time.is_some()).then(|| "--or-earlier".to_owned()));
    arguments.extend(task.bump_revision.map(|amount| format!("--bump-revision={amount}")));
    volumes.push(data_volume(names, seed));

    let spec = PodSpec {
        // The operator finds the start mode and the state of a member's Pod by this name.
        containers: vec![Container { name: "conclave".to_owned(), ..restore }],
        volumes: Some(volumes),
        restart_policy: Some("Never".to_owned()),
        ..common_spec(cluster)
    };
    let metadata =
        owned_meta(cluster, names.member(seed), [(CLUSTER, cluster.name_any()), (SERIAL, seed.0.to_string())]);
    inherit::pod(cluster, &BackupPod::default(), metadata, spec)
}

/// Returns the container that restores `source` onto the disk of `seed`, and the volumes of the backup location.
fn restore_container(
    cluster: &ConclaveCluster,
    seed: Serial,
    token: u64,
    source: &Restore,
) -> (Container, Vec<Volume>) {
    let names = Names::of(cluster);
    let name = names.member(seed);
    let url = names.peer_url(seed);
    let from = location_access(&source.place, "--from", MountMode::ReadOnly);
    let data = Access { mounts: vec![data_mount()], ..Access::default() };

    let mut flags = vec![
        "--once".to_owned(),
        format!("--data-dir={DATA_DIR}"),
        format!("--name={name}"),
        format!("--initial-cluster={name}={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster-token={token:016x}"),
    ];
    flags.extend(source.cluster_id.as_ref().map(|id| format!("--cluster-id={id}")));
    flags.extend(source.snapshot.as_ref().map(|name| format!("--snapshot={name}")));
    flags.extend(source.to_revision.map(|revision| format!("--to-revision={revision}")));
    flags.extend(source.to_time.as_ref().map(|time| format!("--to-time={time}")));
    flags.extend(source.to_index.map(|index| format!("--to-index={index}")));
    flags.extend(source.to_end.then(|| "--to-end".to_owned()));
    flags.extend(source.allow_incomplete.then(|| "--allow-incomplete".to_owned()));
    if !cluster.may_run_version_before(REPORTS_RESTORES_SINCE) {
        flags.push(format!("--report={TERMINATION_LOG}"));
    }

    let command =
        ["backup", "restore"].into_iter().chain(source.backup.as_deref()).chain(flags.iter().map(String::as_str));
    let command: Vec<_> = command.collect();
    let restore = conclavectl(cluster, RESTORE, &command, &[&data, &from], Some(pod_resources::resources(cluster)));
    (restore, from.volumes)
}
