//! A new cluster starts with a majority of its initial members.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    drop_in::Started,
    process::{Kind, run_to_end},
    zookeeper::{Session, add_listener},
};
use conclave_wire::etcdserverpb as pb;

async fn put(cluster: &Cluster, n: usize, value: &'static str) -> Result<()> {
    let request = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
    let url = cluster.members[n].url();
    eventually("a write", async || Ok(Client::connect(&url).await?.kv.put(request.clone()).await.map(drop)?)).await
}

async fn assert_value(cluster: &Cluster, n: usize, value: &str) -> Result<()> {
    let (url, request) = (cluster.members[n].url(), pb::RangeRequest { key: "k".into(), ..Default::default() });
    let read = async || Ok(Client::connect(&url).await?.kv.range(request.clone()).await?.into_inner().kvs);
    let found = eventually("a read", read).await?;
    ensure!(found.len() == 1 && found[0].value == value, "{found:?}");
    Ok(())
}

#[tokio::test]
async fn late_members_join_in_either_state_but_only_once() -> Result<()> {
    const LATE: [(usize, &str); 2] = [(3, "--initial-cluster-state=new"), (4, "--initial-cluster-state=existing")];
    let mut cluster = Cluster::plan(Kind::Conclave, 5, 1)?;
    (0..3).try_for_each(|n| cluster.spawn(n))?;
    put(&cluster, 0, "early").await?;
    for (n, flag) in LATE {
        cluster.members[n].flags.push(flag.to_owned());
        cluster.spawn(n)?;
        assert_value(&cluster, n, "early").await?;
    }
    for (n, flag) in LATE {
        cluster.kill(n)?;
        fs::remove_dir_all(&cluster.members[n].data_dir)?;
        let mut command = cluster.command(n)?;
        command.arg(flag);
        let ended = run_to_end(command)?;
        ensure!(ended.status.code() == Some(78) && ended.stderr.contains("disk-emptied"), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_log_and_status_say_that_zookeeper_clients_wait_for_an_absent_member() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let address = add_listener(&mut cluster.members[0].flags, &[])?;
    cluster.start_members(&[0, 1])?;
    let status = || -> Result<String> { Ok(run_to_end(cluster.conclavectl(0, "status")?)?.stdout) };
    eventually("the explanations", async || {
        ensure!(Session::open(address).await.is_err());
        ensure!(cluster.server(0)?.log().contains("once every initial member has started"));
        let status = status()?;
        ensure!(status.contains("wait for the first start of") && status.contains("ZooKeeper sessions"), "{status}");
        Ok(())
    })
    .await?;

    cluster.start_members(&[2])?;
    eventually("a session", async || Session::open(address).await).await?;
    ensure!(!run_to_end(cluster.conclavectl(0, "status")?)?.stdout.contains("first start"));
    Ok(())
}

#[tokio::test]
async fn a_cluster_that_was_created_twice_keeps_its_histories_apart() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let dir = cluster.members[1].data_dir.clone();
    for (members, value) in [([0, 1], "first"), ([1, 2], "second")] {
        members.into_iter().try_for_each(|n| cluster.spawn(n))?;
        put(&cluster, 1, value).await?;
        members.into_iter().try_for_each(|n| cluster.kill(n))?;
        fs::rename(&dir, dir.with_extension(value))?;
    }
    cluster.spawn(0)?;
    Started::new(cluster.command(2)?)?.until("the cluster was created twice")?;
    fs::rename(dir.with_extension("first"), &dir)?;
    cluster.spawn(1)?;
    assert_value(&cluster, 0, "first").await
}
