//! Members that start without a quorum, without their data, or with `--force-new-cluster`.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually, wait_converged},
    http1,
    process::{Kind, free_ports},
};
use conclave_wire::{conclave::admin::v1 as admin, etcdserverpb as pb};

#[tokio::test]
async fn a_crashed_member_without_quorum_serves_only_diagnostics() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 2, &[]).await?;
    cluster.ctl(0, &["put", "k", "v"])?;
    let n = cluster.leader().await?;
    // The leader appends an entry that cannot commit. After the restart it cannot tell whether it had applied it.
    // Connect first, because the write must arrive before the leader steps down.
    let mut writer = cluster.client(n).await?;
    cluster.kill(1 - n)?;
    let put = writer.kv.put(pb::PutRequest { key: "uncommitted".into(), ..Default::default() });
    ensure!(in_time("error from the leader", put).await?.is_err());
    cluster.kill(n)?;
    cluster.spawn(n)?;
    let status = eventually("status", async || {
        Ok(cluster.client(n).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner())
    })
    .await?;
    ensure!(status.errors.iter().any(|error| error.contains("waiting to catch up")), "{status:?}");
    let mut client = cluster.client(n).await?;
    client.admin.info(admin::InfoRequest {}).await?;
    for (path, code) in [
        ("/livez", 200),
        ("/metrics", 200),
        ("/health?serializable=true", 200),
        ("/health", 503),
        ("/readyz/serializable_read", 503),
    ] {
        ensure!(http1::get(cluster.members[n].client, path)?.0 == code, "{path}");
    }
    let get = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let (range, members, snapshot) = tokio::join!(
        client.kv.range(get.clone()),
        client.cluster.member_list(pb::MemberListRequest::default()),
        async { client.maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner().message().await },
    );
    for error in [range.err(), members.err(), snapshot.err()] {
        ensure!(error.as_ref().is_some_and(|error| error.message().contains("is recovering")), "{error:?}");
    }
    cluster.start_member(1 - n).await?;
    ensure!(
        eventually("read", async || Ok(client.kv.clone().range(get.clone()).await?.into_inner().count)).await? == 1
    );
    Ok(())
}

#[tokio::test]
async fn no_front_end_opens_before_the_initial_root_password_applies() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 2, &[]).await?;
    cluster.ctl(0, &["put", "k", "v"])?;
    (0..2).try_for_each(|n| cluster.kill(n))?;
    let (consul, zookeeper) = free_ports()?;
    cluster.members[0].flags.extend([
        "--initial-root-password=secretsecret".to_owned(),
        "--bcrypt-cost=4".to_owned(),
        format!("--listen-consul-urls=http://{consul}"),
        format!("--listen-zookeeper-urls=zk://{zookeeper}"),
    ]);

    cluster.spawn(0)?;
    cluster.wait_for_log(0, "enabling authentication before serving clients").await?;
    for address in [consul, zookeeper] {
        ensure!(std::net::TcpStream::connect(address).is_err(), "{address} is open");
    }

    cluster.spawn(1)?;
    let (status, page) = eventually("a response from a member that serves clients", async || {
        let (status, page) = http1::get(consul, "/v1/kv/k")?;
        // The port opens while the member still compares its data with the other's, and so refuses every request.
        ensure!(status != 500, "{page}");
        Ok((status, page))
    })
    .await?;
    ensure!(status == 403, "{status}: {page}");
    Ok(())
}

#[tokio::test]
async fn an_emptied_first_member_does_not_create_its_cluster_again() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let added = cluster.add(0, false).await?;
    cluster.has_started(0, added).await?;
    cluster.kill(0)?;
    std::fs::remove_dir_all(&cluster.members[0].data_dir)?;
    // The second start finds the directory that the first one left.
    for _ in 0..2 {
        std::fs::remove_file(cluster.members[0].log.as_ref().context("no log file")?)?;
        cluster.spawn(0)?;
        let (status, log) = cluster.ended(0).await?;
        ensure!(status.code() == Some(78) && !log.contains("\"leader\"") && !log.contains("ready to serve"), "{log}");
    }
    Ok(())
}

#[tokio::test]
async fn force_new_cluster_is_refused_beside_a_live_cluster() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    cluster.ctl(0, &["put", "k", "v"])?;
    cluster.kill(0)?;
    cluster.members[0].flags.push("--force-new-cluster".to_owned());
    cluster.spawn(0)?;
    let (status, log) = cluster.ended(0).await?;
    ensure!(!status.success() && log.contains("3 of its 3 voters"), "{log}");
    cluster.members[0].flags.pop();
    cluster.start_member(0).await?;
    wait_converged(&cluster.urls()).await?;

    (0..3).try_for_each(|n| cluster.kill(n))?;
    cluster.members[0].flags.push("--force-new-cluster".to_owned());
    cluster.start_member(0).await?;
    cluster.spawn(1)?;
    cluster.wait_for_log(1, "two histories").await
}

#[tokio::test]
async fn a_new_member_lists_its_own_name_and_urls_once_it_serves() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    (0..3).try_for_each(|n| cluster.spawn(n))?;
    let url = cluster.members[0].url();
    let mut client = eventually("write", async || {
        let mut client = Client::connect(&url).await?;
        client.kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await?;
        Ok(client)
    })
    .await?;
    let members = client.cluster.member_list(pb::MemberListRequest::default()).await?.into_inner().members;
    ensure!(members.iter().any(|member| member.name == "m1" && member.client_ur_ls == [url.as_str()]), "{members:?}");
    Ok(())
}
