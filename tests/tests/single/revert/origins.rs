//! A revert never takes the keys of another cluster or namespace for the user's.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    process::{CommandOutput, Kind, conclavectl, run_async},
};

use super::Site;
use crate::proxies;

/// The ways to name what [`store`] has written.
const SOURCES: [&str; 4] =
    ["--from=backups", "--snapshot=etcd.db", "--snapshot=own.db", "--from=backups --snapshot=copy.db"];

async fn store(site: &Site) -> Result<()> {
    for line in ["backup create --to=backups", "snapshot save etcd.db", "snapshot save own.db --archive"] {
        site.run(line).await?;
    }
    std::fs::copy(site.dir.path().join("etcd.db"), site.dir.path().join("backups/copy.db"))?;
    Ok(())
}

async fn compact(site: &Site) -> Result<()> {
    site.run(&format!("compaction {}", site.revision().await?)).await.map(drop)
}

/// Runs a command in the directory of `site`, but connects to `endpoint`.
pub(super) async fn run_at(site: &Site, endpoint: &str, line: &str) -> Result<CommandOutput> {
    let mut command = Command::new(conclavectl()?);
    command.arg(format!("--endpoints={endpoint}")).args(line.split(' ')).current_dir(site.dir.path());
    command.env("TMPDIR", site.temp_dir());
    run_async(command).await
}

#[tokio::test]
async fn the_state_of_another_cluster_needs_a_flag() -> Result<()> {
    let (staging, production) = (Site::start(&[]).await?, Site::start(&[]).await?);
    let endpoint = &production.cluster.urls()[0];
    staging.client.put("/app/database", "staging").await?;
    store(&staging).await?;

    for source in SOURCES {
        production.client.put("/app/database", "typo").await?;
        let line = format!("revert --prefix=/app/ --yes {source}");
        let refused = run_at(&staging, endpoint, &line).await?;
        ensure!(!refused.status.success() && refused.stderr.contains("cluster"), "{source}: {refused:?}");
        assert_eq!(production.value("/app/database").await?, Some("typo".into()));

        let accepted = run_at(&staging, endpoint, &format!("{line} --other-cluster")).await?;
        assert_eq!(production.value("/app/database").await?, Some("staging".into()), "{accepted:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_shared_location_yields_the_connected_clusters_backup() -> Result<()> {
    let (staging, production) = (Site::start(&[]).await?, Site::start(&[]).await?);
    let location = production.dir.path().join("backups");
    for (site, value) in [(&production, "production"), (&staging, "staging")] {
        site.client.put("k", value).await?;
        site.run(&format!("backup create --to={}", location.display())).await?;
        site.client.put("k", "typo").await?;
    }

    for (site, value) in [(&production, "production"), (&staging, "staging")] {
        site.revert(&format!("k --from={}", location.display())).await?;
        assert_eq!(site.value("k").await?, Some(value.into()));
    }

    production.refuse("revert k --from=backups --other-cluster", "more than one cluster").await?;
    let staging_id = staging.cluster.status(0).await?.header.unwrap_or_default().cluster_id;
    production.revert(&format!("k --from=backups --cluster-id={staging_id:x}")).await?;
    assert_eq!(production.value("k").await?, Some("staging".into()));
    Ok(())
}

#[tokio::test]
async fn a_cluster_with_the_same_ids_is_another_cluster() -> Result<()> {
    let mut site = Site::start(&[]).await?;
    site.client.put("/app/database", "staging").await?;
    store(&site).await?;

    site.cluster.stop(0).await?;
    std::fs::remove_dir_all(&site.cluster.members[0].data_dir)?;
    site.cluster.start_member(0).await?;
    site.client = conclave_client::Options::new(site.cluster.urls()).connect().await?;
    site.client.put("/app/database", "production").await?;
    site.client.put("/app/database", "typo").await?;
    for source in SOURCES {
        site.refuse(&format!("revert --prefix=/app/ --yes {source}"), "not from this cluster").await?;
    }

    // Without the history, only the lineage tells.
    compact(&site).await?;
    site.refuse("revert --prefix=/app/ --yes --from=backups", "none of the same data directories").await?;
    assert_eq!(site.value("/app/database").await?, Some("typo".into()));
    Ok(())
}

#[tokio::test]
async fn a_namespace_gets_only_its_own_keys() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.client.put("app/a", "outside").await?;
    site.fill("team/app/", 3, 6).await?;
    let good = site.values("").await?;
    store(&site).await?;

    for kind in [Kind::Conclave, Kind::Etcd] {
        let member = site.cluster.members[0].client.to_string();
        let proxy = proxies::start(kind, "grpc-proxy", &member, &["--namespace=team/"])?;
        let endpoint = proxy.address.to_string();
        for (source, is_all_lost) in SOURCES.into_iter().zip([true, false, true, false]) {
            site.delete(if is_all_lost { "team/" } else { "team/app/000001" }).await?;
            compact(&site).await?;
            let damaged = site.values("").await?;

            let line = format!("revert --prefix=app/ --yes {source}");
            let refused = run_at(&site, &endpoint, &line).await?;
            ensure!(!refused.status.success() && refused.stderr.contains("--namespace="), "{source}: {refused:?}");
            assert_eq!(site.values("").await?, damaged);

            let accepted = run_at(&site, &endpoint, &format!("{line} --namespace=team/")).await?;
            assert_eq!(site.values("").await?, good, "{accepted:?}");
        }
    }
    site.refuse("revert --prefix=app/ --from=backups --namespace=team/", "has no namespace").await.map(drop)
}

#[tokio::test]
async fn etcd_reverts_from_its_own_snapshot() -> Result<()> {
    let site = Site::of(Cluster::bootstrap(Kind::Etcd, 1, &[]).await?).await?;
    site.fill("/app/", 3, 6).await?;
    let good = site.values("").await?;
    site.run("snapshot save etcd.db").await?;

    site.delete("/app/").await?;
    site.revert("--prefix=/app/ --snapshot=etcd.db").await?;
    assert_eq!(site.values("").await?, good);

    // No key is left that could show whether this is a proxy with a namespace.
    site.delete("/app/").await?;
    compact(&site).await?;
    site.refuse("revert --prefix=/app/ --snapshot=etcd.db", "--namespace=''").await?;
    site.revert("--prefix=/app/ --snapshot=etcd.db --namespace=").await?;
    assert_eq!(site.values("").await?, good);
    Ok(())
}

#[tokio::test]
async fn a_stored_state_without_the_prefix_deletes_nothing() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.run("backup create --to=backups").await?;
    site.fill("/app/", 3, 6).await?;

    site.refuse("revert --prefix=/app/ --from=backups --yes", "no key under").await?;
    assert_eq!(site.keys("/app/").await?.len(), 3);
    site.run("del --prefix /app/").await?;
    assert!(site.keys("/app/").await?.is_empty());
    Ok(())
}
