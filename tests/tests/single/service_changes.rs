//! The Rust readers that follow a service by its changes.

use anyhow::{Result, ensure};
use conclave_client::{Channel, ChannelOptions, Discovery, Keys, Record, ServiceChanges};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb::{RangeRequest, kv_client::KvClient};

#[tokio::test]
async fn a_reader_that_is_behind_gets_only_the_net_changes() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let store = |address: &'static str, weight| {
        client.put(format!("web/{address}"), Record { weight, ..Record::new(address) }.encode())
    };
    let service = Discovery::begin(&client, "web").await?;
    let mut watcher = service.changes();
    ensure!(watcher.next().await? == ServiceChanges::default());

    for address in ["a:1", "b:1", "c:1", "d:1"] {
        store(address, 1).await?;
    }
    service.refresh().await?;
    ensure!(watcher.next().await?.updated.len() == 4);

    for (address, weight) in [("b:1", 2), ("b:1", 3), ("c:1", 2), ("c:1", 1), ("brief:1", 1)] {
        store(address, weight).await?;
    }
    client.delete(&Keys::one("web/a:1")).await?;
    client.delete(&Keys::one("web/brief:1")).await?;
    client.put("web/d:1", "not a record").await?;
    service.refresh().await?;
    let changes = watcher.next().await?;
    ensure!(changes.removed == ["a:1", "d:1"], "{changes:?}");
    ensure!(matches!(&changes.updated[..], [only] if only.id == "b:1" && only.record.weight == 3), "{changes:?}");
    Ok(())
}

#[tokio::test]
async fn an_address_stays_until_its_last_registration_leaves() -> Result<()> {
    const MAIN: &str = "web/a:1";
    const SPARE: &str = "web/a:1#00000000000000ff";
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    client.put("web/a:10", Record::new("a:10").encode()).await?;
    client.put(MAIN, Record::new("a:1").encode()).await?;
    let service = Discovery::begin(&client, "web").await?;
    let mut watcher = service.changes();
    ensure!(watcher.next().await?.updated.len() == 2);

    client.put(SPARE, Record { weight: 7, ..Record::new("a:1") }.encode()).await?;
    let changes = watcher.next().await?;
    ensure!(matches!(&changes.updated[..], [only] if only.id == "a:1" && only.record.weight == 7), "{changes:?}");

    client.delete(&Keys::one(MAIN)).await?;
    client.put("web/b:1", Record::new("b:1").encode()).await?;
    let changes = watcher.next().await?;
    ensure!(changes.removed.is_empty() && changes.updated.len() == 1, "{changes:?}");

    client.delete(&Keys::one(SPARE)).await?;
    let changes = watcher.next().await?;
    ensure!(changes.removed == ["a:1"] && changes.updated.is_empty(), "{changes:?}");
    Ok(())
}

#[tokio::test]
async fn a_channel_follows_an_instance_that_moves_fails_and_leaves() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    client.put("web/one", Record::new("unix:///dev/null/absent").encode()).await?;
    let channel = Channel::new(&Discovery::begin(&client, "web").await?, ChannelOptions::default())?;
    let expect_calls = async |should_pass: bool| {
        eventually("the channel's update", async || {
            let request = RangeRequest { key: "k".into(), ..Default::default() };
            let reply = KvClient::new(channel.clone()).range(request).await;
            ensure!(reply.is_ok() == should_pass, "{reply:?}");
            Ok(())
        })
        .await
    };
    expect_calls(false).await?;

    // The member stands in for the instance.
    for healthy in [true, false, true] {
        client.put("web/one", Record { healthy, ..Record::new(server.url()) }.encode()).await?;
        expect_calls(healthy).await?;
    }
    client.delete(&Keys::one("web/one")).await?;
    expect_calls(false).await
}
