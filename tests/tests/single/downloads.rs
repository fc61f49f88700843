//! A stalled download gives way to writes. One that progresses, or that has enough space, continues.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually, eventually_within},
    delay::delay,
    http1,
    process::Kind,
};
use conclave_wire::etcdserverpb as pb;
use tonic::{Code, Status, Streaming, transport::Channel};

use crate::proxies;

const QUOTA: &str = "--quota-backend-bytes=50331648";
/// Together they take more than half of the quota, and more than the buffers on a download's way.
const KEYS: usize = 100;
const VALUE_BYTES: usize = 256 << 10;
const LONGER_THAN_A_STALL: Duration = Duration::from_secs(36);

async fn put_noise(client: &Client, number: usize) -> Result<i64, Status> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    let put = pb::PutRequest { key: format!("key{number}").into(), value: value.into(), ..Default::default() };
    Ok(client.kv.clone().put(put).await?.into_inner().header.unwrap_or_default().revision)
}

async fn start_with_data(size: usize) -> Result<(Cluster, Client)> {
    let cluster = Cluster::bootstrap(Kind::Conclave, size, &[QUOTA]).await?;
    let client = cluster.client((cluster.leader().await? + 1) % size).await?;
    for number in 0..KEYS {
        put_noise(&client, number).await?;
    }
    Ok((cluster, client))
}

/// Overwrites and compacts until the quota refuses a write. Only a download can keep the old values.
async fn overwrite_until_full(client: &Client) -> Result<()> {
    for number in 0..10 * KEYS {
        match put_noise(client, number % KEYS).await {
            Err(status) if status.message().contains("space exceeded") => return Ok(()),
            revision => {
                client.kv.clone().compact(pb::CompactionRequest { revision: revision?, physical: false }).await?
            }
        };
    }
    bail!("the quota refused no write")
}

async fn until_writes_resume(client: &Client) -> Result<()> {
    eventually_within(Duration::from_secs(90), "a write", async || Ok(put_noise(client, 0).await?)).await.map(drop)
}

/// Connects with a small window, so that the member sees each read.
async fn downloader(address: SocketAddr) -> Result<Client> {
    let endpoint = Channel::from_shared(format!("http://{address}"))?.initial_stream_window_size(65_535);
    Ok(Client::from_channel(endpoint.connect().await?))
}

async fn begin_archive(address: SocketAddr) -> Result<Streaming<pb::SnapshotResponse>> {
    let mut chunks = downloader(address).await?.admin.archive(pb::SnapshotRequest {}).await?.into_inner();
    chunks.message().await?.context("the archive is empty")?;
    Ok(chunks)
}

async fn read_to_end<T>(mut chunks: Streaming<T>) -> Result<(), Status> {
    while chunks.message().await?.is_some() {}
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits until the downloads count as stalled"]
async fn stalled_backups_on_a_follower_give_way_to_writes() -> Result<()> {
    let (cluster, client) = start_with_data(3).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    let address = cluster.members[follower].client;
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &address.to_string(), &[])?;
    let proxied = begin_archive(proxy.address).await?;
    let json = http1::post(address, "/v3/maintenance/snapshot", &[], "{}")?;

    overwrite_until_full(&client).await?;
    eventually_within(Duration::from_secs(90), "the end of both downloads", async || {
        let log = cluster.server(follower)?.log();
        let names_a_client = |line: &&str| line.contains("ending a stalled download") && line.contains("127.0.0.1:");
        ensure!(log.lines().filter(names_a_client).count() == 2, "{log}");
        Ok(())
    })
    .await?;
    until_writes_resume(&client).await?;

    let outcome = read_to_end(proxied).await;
    ensure!(outcome.as_ref().is_err_and(|status| status.code() == Code::Unavailable), "{outcome:?}");
    ensure!(json.text()?.lines().last().is_some_and(|line| line.contains("made no progress")));
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits until the download counts as stalled"]
async fn a_stalled_range_stream_gives_way_to_writes() -> Result<()> {
    let (cluster, client) = start_with_data(1).await?;
    let all_keys = pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() };
    let mut chunks = downloader(cluster.members[0].client).await?.kv.range_stream(all_keys).await?.into_inner();
    chunks.message().await?;

    overwrite_until_full(&client).await?;
    until_writes_resume(&client).await?;
    let outcome = read_to_end(chunks).await;
    ensure!(outcome.as_ref().is_err_and(|status| status.message().contains("compacted")), "{outcome:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits until the download counts as stalled"]
async fn a_stalled_backup_continues_while_there_is_space() -> Result<()> {
    let (cluster, _client) = start_with_data(1).await?;
    let chunks = begin_archive(cluster.members[0].client).await?;
    delay(LONGER_THAN_A_STALL, "the download must not be ended").await;
    Ok(read_to_end(chunks).await?)
}

#[tokio::test]
#[ignore = "long: reads for longer than a stall"]
async fn a_slow_backup_continues_while_the_store_is_full() -> Result<()> {
    const READS: u32 = 12;

    let (cluster, client) = start_with_data(1).await?;
    let mut chunks = begin_archive(cluster.members[0].client).await?;
    overwrite_until_full(&client).await?;
    for _ in 0..READS {
        delay(LONGER_THAN_A_STALL / READS, "the client reads slowly").await;
        chunks.message().await?.context("the archive has ended early")?;
    }
    read_to_end(chunks).await?;
    eventually("a write", async || Ok(put_noise(&client, 0).await?)).await.map(drop)
}
