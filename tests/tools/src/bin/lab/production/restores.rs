//! Clusters that start from stored data.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_operator::resource::ConclaveBackupSchedule;
use conclave_tests::process::{Kind, Options, Server};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use serde_json::json;

use super::{
    Release,
    control_loop::can_log_in,
    run,
    writer::{Target, Writer},
};
use crate::backups;

pub(super) async fn etcd_snapshot(release: &Release, state: &Path) -> Result<()> {
    let etcd = Server::start(Kind::Etcd, &Options::default())?;
    let writer = Writer::start(Target::Url(etcd.url())).await?;
    let dir = state.join("volumes/etcd");
    fs::create_dir_all(&dir)?;
    let save = format!("--user=root:from-etcd snapshot save {}/snapshot.db", dir.display());
    // Enabling authentication locks the writer out, so the snapshot must hold all its writes.
    for arguments in ["user add root:from-etcd", "auth enable", &save] {
        run(&format!("etcdctl --endpoints={} --dial-timeout=1m --command-timeout=1m {arguments}", etcd.url()))?;
    }
    let writes = writer.acknowledged();
    drop((writer, etcd));

    release.shared_claim("old", &dir)?;
    let restore = json!({ "place": { "claim": "old" }, "snapshot": "snapshot.db" });
    release
        .install(&json!({ "restore": restore, "auth": "Enabled", "tls": { "clientCertificates": "Optional" } }))
        .await?;
    release.target().verify(&writes).await?;
    ensure!(can_log_in(release, "root", "from-etcd").await?, "etcd's password was not restored");
    release.helm("test")
}

pub(super) async fn point_in_time(release: &Release) -> Result<()> {
    backups::disk(&release.cluster, "backups").await?;
    release.secret("backup-keys", &json!({ "keys": STANDARD.encode([7; 32]) }))?;
    let place = json!({ "claim": "backups", "encryptionKeySecret": { "name": "backup-keys", "key": "keys" } });
    let continuous = json!({ "fullEverySeconds": 3600, "incrementEverySeconds": 1 });
    release.install(&json!({ "backup": { "continuous": continuous, "place": place } })).await?;
    let writer = Writer::start(release.target()).await?;
    let (before, time, in_flight) = (writer.progress().await?, Timestamp::now(), writer.acknowledged().len());
    let revision = before.last().context("no writes")?.revision;
    // This write was sent after `time`.
    let later = writer.progress().await?[in_flight + 1].revision;

    let schedules: Api<ConclaveBackupSchedule> = Api::namespaced(release.client.clone(), &release.namespace);
    let is_restorable = async || {
        let span = schedules.get("orders").await?.status.and_then(|status| status.restorable).context("no span")?;
        Ok(span.from_revision < revision
            && later < span.to_revision
            && (span.from_time.0..span.to_time.0).contains(&time))
    };
    release.until("to report the restorable span", is_restorable).await?;
    for (name, restore, newest) in [
        ("by-revision", json!({ "place": place, "toRevision": revision }), revision),
        ("by-time", json!({ "place": place, "toTime": time.to_string() }), later - 1),
    ] {
        let restored = Release::new(&release.client, &release.namespace, name);
        restored.install(&json!({ "replicas": 1, "restore": restore })).await?;
        let found = restored.target().verify(&before).await?;
        ensure!(found <= newest, "{name} has a write of revision {found}, which is after {newest}");
    }
    writer.finish().await
}
