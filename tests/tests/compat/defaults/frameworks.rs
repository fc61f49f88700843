//! A prefix gets a format only once the upgrade is finalized, and keeps it in a restore.

use anyhow::{Result, ensure};
use conclave_client::{Options, Put};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{self, Kind, Server, ctl},
};

use super::{Origin, finalize};

const EXPOSE: [&str; 4] = ["service", "expose", "order.rpc", "--format=address"];
const KEY: &str = "conclave/services/order.rpc";
const EXPOSURE: &str = r#"{"prefix":"order.rpc/","format":"address"}"#;

fn is_refused<T, E: ToString>(outcome: Result<T, E>) -> bool {
    outcome.is_err_and(|error| error.to_string().contains("upgrade finalize"))
}

#[tokio::test]
async fn a_format_waits_for_the_finalization() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    Origin::Upgraded.create(&mut cluster).await?;
    cluster.run_conclavectl(0, &["put", "order.rpc/7587889", "192.0.2.1:8080"])?;
    cluster.run_conclavectl(0, &["put", "/apps/web/a", r#"{"Addr":"192.0.2.2:80"}"#])?;
    ensure!(cluster.run_conclavectl(0, &["service", "expose", "web", "--prefix=/apps/web/"])?.contains("Serving 1"));
    // The previous release would store the key, so the command must refuse.
    ensure!(is_refused(cluster.run_conclavectl(0, &EXPOSE)));

    Origin::Upgraded.upgrade(&mut cluster).await?;
    let client = Options::new(cluster.urls()).connect().await?;
    ensure!(is_refused(client.put(KEY, EXPOSURE).await));
    ensure!(is_refused(client.transaction().then(Put::new(KEY, EXPOSURE)).commit().await));
    ensure!(client.get(KEY).await?.is_none());
    client.registry().expose("other", "/apps/web/").await?;
    ensure!(client.registry().services().await?.len() == 2, "a prefix without a format needs no level");

    finalize(&cluster, &[]).await?;
    ensure!(cluster.run_conclavectl(0, &EXPOSE)?.contains("Serving 1"));

    let dir = tempfile::tempdir()?;
    ctl(dir.path(), &format!("--endpoints={} --command-timeout=30s snapshot save saved", cluster.members[0].url()))?;
    ctl(dir.path(), "snapshot restore saved --data-dir=default")?;
    let options = process::Options { data_dir: Some(dir.path().join("default")), ..Default::default() };
    let restored = Server::start(Kind::Conclave, &options)?;
    let line = format!("--endpoints={} service list order.rpc", restored.url());
    eventually("the restored instance", async || {
        ensure!(ctl(dir.path(), &line)?.starts_with("192.0.2.1:8080"));
        Ok(())
    })
    .await
}
