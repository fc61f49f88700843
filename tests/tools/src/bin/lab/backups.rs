//! Tests manual and scheduled backups to a volume, and restores from them.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::{BackupPhase, BackupStatus, ConclaveBackup, ConclaveBackupSchedule};
use conclave_tests::client::Client as Etcd;
use conclave_wire::etcdserverpb as pb;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, PostParams},
};
use serde_json::{Value, json};

use super::{TestCluster, scenarios::reads, test_cluster::BOUND};

/// A restore raises a small revision by at least this much.
const BUMP: i64 = 1_000_000_000;

/// Creates a volume claim for backups.
pub(super) async fn disk(subject: &TestCluster, name: &str) -> Result<()> {
    let claim: PersistentVolumeClaim = serde_json::from_value(json!({
        "metadata": { "name": name },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } },
    }))?;
    subject.claims.create(&PostParams::default(), &claim).await?;
    Ok(())
}

/// Requests a backup and waits for it to succeed.
async fn take(subject: &TestCluster, backups: &Api<ConclaveBackup>, meta: &Value) -> Result<BackupStatus> {
    let spec = json!({ "cluster": subject.name, "place": { "claim": "backups" } });
    let request: ConclaveBackup = serde_json::from_value(json!({
        "apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveBackup", "metadata": meta, "spec": spec,
    }))?;
    backups.create(&PostParams::default(), &request).await?;
    let name = request.metadata.name.context("the backup has no name")?;
    let status = async || backups.get(&name).await.ok()?.status.filter(|status| status.phase.is_finished());
    subject.until("to be backed up", BOUND, async |_| status().await.map(drop)).await?;
    let status = status().await.context("the backup has not finished")?;
    ensure!(status.phase == BackupPhase::Succeeded, "{status:?}");
    Ok(status)
}

/// Checks that a schedule takes a backup on the minute and prunes older backup objects.
///
/// # Errors
/// Fails on timeout.
pub(super) async fn schedule(client: &Client, namespace: &str, subject: &TestCluster) -> Result<()> {
    let started = Instant::now();
    disk(subject, "backups").await?;
    let backups: Api<ConclaveBackup> = Api::namespaced(client.clone(), namespace);
    let labels = json!({ "conclave.dev/schedule": "minutely" });
    for name in ["older", "newer"] {
        take(subject, &backups, &json!({ "name": name, "labels": labels })).await?;
    }
    let schedule: ConclaveBackupSchedule = serde_json::from_value(json!({
        "apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveBackupSchedule", "metadata": { "name": "minutely" },
        "spec": {
            "cluster": subject.name, "schedule": "* * * * *", "place": { "claim": "backups" }, "keep": { "last": 1 }, "historyLimit": 1,
        },
    }))?;
    let schedules: Api<ConclaveBackupSchedule> = Api::namespaced(client.clone(), namespace);
    schedules.create(&PostParams::default(), &schedule).await?;
    subject
        .until("to be backed up by a schedule", BOUND, async |_| {
            let existing = backups.list(&ListParams::default()).await.ok()?.items;
            let is_present = |name: &str| existing.iter().any(|backup| backup.metadata.name.as_deref() == Some(name));
            let is_done = |backup: &ConclaveBackup| {
                backup.spec.keep.is_some()
                    && backup.status.as_ref().is_some_and(|status| status.phase == BackupPhase::Succeeded)
            };
            (!is_present("older") && existing.iter().any(is_done)).then_some(())
        })
        .await?;
    schedules.delete("minutely", &DeleteParams::default()).await?;
    println!("{:>6.1} s  two manual backups and a scheduled one", started.elapsed().as_secs_f32());
    Ok(())
}

/// Backs up a cluster, deletes it with its volumes, and restores it. Also checks that a missing backup is reported.
///
/// # Errors
/// Fails if data is lost or a cluster starts empty.
pub(crate) async fn restore(client: &Client, namespace: &str) -> Result<()> {
    // Lab clients have no certificates. The chart tests cover backups with TLS.
    let spec = |more: Value| {
        let mut spec = json!({ "version": env!("CARGO_PKG_VERSION"), "tls": { "mode": "Disabled" } });
        spec.as_object_mut().expect("the spec is an object").extend(more.as_object().cloned().unwrap_or_default());
        spec
    };
    let old = TestCluster::new(client, namespace, "ledger");
    old.create(spec(json!({ "storage": { "whenDeleted": "Delete" } }))).await?;
    old.settled(BOUND).await?;
    let put = pb::PutRequest { key: "kept".into(), value: "by all".into(), ..Default::default() };
    let put = Etcd::connect(&old.url().await?).await?.kv.put(put).await?.into_inner();
    let revision = put.header.context("missing header")?.revision;

    let started = Instant::now();
    disk(&old, "backups").await?;
    let backups: Api<ConclaveBackup> = Api::namespaced(client.clone(), namespace);
    let taken = take(&old, &backups, &json!({ "name": "last" })).await?;
    ensure!(taken.revision >= Some(revision), "{taken:?} lacks revision {revision}");
    println!("{:>6.1} s  a backup of three members", started.elapsed().as_secs_f32());

    old.clusters.delete(&old.name, &DeleteParams::default()).await?;
    let disks = ListParams::default().labels("conclave.dev/cluster=ledger");
    let new = TestCluster::new(client, namespace, "journal");
    let started = Instant::now();
    let from = |claim: &str| json!({ "restore": { "place": { "claim": claim } } });
    new.create(spec(json!({ "bootstrap": from("backups") }))).await?;
    new.settled(BOUND).await?;
    new.until("to see the old disks deleted", BOUND, async |_| {
        old.claims.list(&disks).await.ok()?.items.is_empty().then_some(())
    })
    .await?;
    reads(&new.url().await?, false).await?;
    let range = pb::RangeRequest { key: "kept".into(), ..Default::default() };
    let response = Etcd::connect(&new.url().await?).await?.kv.range(range).await?.into_inner();
    let now = response.header.context("missing header")?.revision;
    ensure!(now >= revision + BUMP, "revision {now} could collide with a revision of the old cluster");
    println!("{:>6.1} s  three new members restored from it", started.elapsed().as_secs_f32());

    disk(&old, "nothing").await?;
    let empty = TestCluster::new(client, namespace, "empty");
    empty.create(spec(json!({ "bootstrap": from("nothing") }))).await?;
    empty
        .until("to report the missing backup", BOUND, async |cluster| {
            let conditions = &cluster.status.as_ref()?.conditions;
            let failed = conditions.iter().find(|one| one.type_ == "Available" && one.reason == "BootstrapFailed")?;
            failed.message.contains("holds no backup").then_some(())
        })
        .await?;

    // Its status changes with every attempt to start, and a later part expects an idle operator.
    empty.clusters.delete(&empty.name, &DeleteParams::default()).await?;
    Ok(())
}
