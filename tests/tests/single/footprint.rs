//! A member's memory, disk traffic and wake-ups follow its flags and its work.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    delay::delay,
    process::{Kind, Options, Server, metric},
    zookeeper::{self, Session, request},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Reads a number from a file in `/proc`.
fn field(path: impl AsRef<Path>, name: &str) -> Result<u64> {
    let text = fs::read_to_string(path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)).context("no such field")?;
    Ok(line.split_whitespace().next().context("no value")?.parse()?)
}

fn start(flags: &[&str]) -> Result<Server> {
    Server::start(
        Kind::Conclave,
        &Options { flags: flags.iter().map(ToString::to_string).collect(), ..Options::default() },
    )
}

/// Incompressible bytes.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    rand::rng().fill(&mut noise[..]);
    noise
}

fn key(number: usize) -> bytes::Bytes {
    format!("k{number:06}").into()
}

/// Returns the revision after the writes.
async fn write(client: &mut Client, numbers: impl Iterator<Item = usize>, value: fn() -> Vec<u8>) -> Result<i64> {
    let mut revision = 0;
    for numbers in Vec::from_iter(numbers).chunks(100) {
        let put = |number: &usize| {
            let put = pb::PutRequest { key: key(*number), value: value().into(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let success = numbers.iter().map(put).collect();
        let response = client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await?;
        revision = response.into_inner().header.context("no header")?.revision;
    }
    Ok(revision)
}

/// Clients on different threads list a store that exceeds the cache, one after another.
#[tokio::test]
async fn threads_share_the_memory_of_the_cache() -> Result<()> {
    const KEYS: usize = 16_000;
    const PER_THREAD_KIB: u64 = 1_536;
    let [api, readers, passwords] = ["api", "reader", "password"].map(|pool| format!("--{pool}-threads=32"));
    let server = start(&[&api, &readers, &passwords, "--block-cache-bytes=33554432", "--memtable-bytes=4194304"])?;
    let mut clients = Vec::new();
    for _ in 0..16 {
        clients.push(Client::connect(&server.url()).await?);
    }
    write(&mut clients[0], 0..KEYS, || vec![0; 2_000]).await?;

    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut resident_kib = Vec::new();
    for client in &mut clients {
        for _ in 0..100 {
            let first = random.random_range(0..KEYS - 100);
            let page =
                pb::RangeRequest { key: key(first), range_end: key(first + 100), limit: 100, ..Default::default() };
            ensure!(client.kv.range(page).await?.into_inner().kvs.len() == 100);
        }
        resident_kib.push(field(format!("/proc/{}/status", server.pid()), "RssAnon:")?);
    }

    // The first two clients fill the cache.
    println!("KiB after each client: {resident_kib:?}");
    ensure!(resident_kib[15] <= resident_kib[1] + 14 * PER_THREAD_KIB);
    Ok(())
}

#[tokio::test]
async fn a_member_serves_with_more_cores_than_it_has_mailboxes() -> Result<()> {
    let (_server, address) = zookeeper::start_member(&["--api-threads=384"]).await?;
    Session::open(address).await.map(drop)
}

/// Returns how often the Raft threads of the servers have gone to sleep.
fn raft_sleeps(servers: &[&Server]) -> Result<u64> {
    let mut sleeps = 0;
    for server in servers {
        let mut tasks = fs::read_dir(format!("/proc/{}/task", server.pid()))?.flatten().map(|task| task.path());
        let raft = tasks.find(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "raft\n"));
        sleeps += field(raft.context("no Raft thread")?.join("status"), "voluntary_ctxt_switches:")?;
    }
    Ok(sleeps)
}

#[tokio::test]
async fn members_sleep_through_most_ticks_between_single_writes() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 2, Vec::new())?;
    let servers = [cluster.server(0)?, cluster.server(1)?];
    let clients = [cluster.client(0).await?, cluster.client(1).await?];

    // The two members have 200 ticks a second. One client's writes are forwarded, and the other's are not.
    eventually("a second of single writes with few wake-ups", async || {
        let before = raft_sleeps(&servers)?;
        for client in clients.iter().cycle().take(4) {
            client.kv.clone().put(pb::PutRequest { key: key(0), ..Default::default() }).await?;
            delay(Duration::from_millis(250), "each write must arrive alone").await;
        }
        let wake_ups = raft_sleeps(&servers)? - before;
        ensure!(wake_ups < 100, "{wake_ups} wake-ups");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn idle_members_sleep_through_most_ticks() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 2, Vec::new())?;
    let sole = start(&[])?;
    let servers = [cluster.server(0)?, cluster.server(1)?, &sole];
    let sleeps = || raft_sleeps(&servers);

    // Each member has 100 ticks a second, so one that wakes for all of them exceeds the limit alone.
    eventually("a quiet second", async || {
        let before = sleeps()?;
        delay(Duration::from_secs(1), "wake-ups are counted over a period").await;
        let wake_ups = sleeps()? - before;
        ensure!(wake_ups <= 50, "{wake_ups} wake-ups");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_nearly_full_store_is_rewritten_only_for_enough_garbage() -> Result<()> {
    const KEYS: usize = 4_000;
    const STORE_BYTES: u64 = 4_000 * KEYS as u64;
    let (server, _) = zookeeper::start_member(&[&format!("--quota-backend-bytes={}", STORE_BYTES * 9 / 8)]).await?;
    let mut client = Client::connect(&server.url()).await?;
    write(&mut client, 0..KEYS, || noise(4_000)).await?;
    client.maintenance.defragment(pb::DefragmentRequest {}).await?;
    server.wait_for_log("compacted the whole store").await?;

    let written = || field(format!("/proc/{}/io", server.pid()), "wchar:");
    let size = || metric(server.client, "etcd_mvcc_db_total_size_in_bytes");
    let flushes = || metric(server.client, "conclave_store_flush_duration_seconds_count");
    let written_before = written()?;
    let size_before = size()?;
    let flushes_before = flushes()?;
    let revision = write(&mut client, (0..KEYS).step_by(200), || noise(4_000)).await?;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
    eventually("the flush after the compaction", async || (flushes()? > flushes_before).then_some(()).context("none"))
        .await?;
    let bytes = written()? - written_before;
    ensure!(bytes < STORE_BYTES / 4, "{bytes} bytes were written");

    // Far less than a quarter of the store, but half of the free space.
    let revision = write(&mut client, (0..KEYS).step_by(16), || noise(4_000)).await?;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
    eventually("the space", async || (size()? < size_before * 1.02).then_some(()).context("not freed")).await
}

#[tokio::test]
async fn only_live_znodes_exhaust_the_quota() -> Result<()> {
    const NODES: usize = 64;
    let (_server, address) = zookeeper::start_member(&["--quota-backend-bytes=8000000"]).await?;
    let mut session = Session::open(address).await?;
    let data = noise(100_000);
    let create = |number| request::create(&format!("/{number}"), &data, request::PERSISTENT);
    for number in 0..NODES {
        session.succeed(&create(number)).await?;
    }

    let overwrites: Vec<_> = (0..3 * NODES).map(|n| request::set_data(&format!("/{}", n % NODES), &data, -1)).collect();
    for pipelined in overwrites.chunks(4) {
        session.send(pipelined).await?;
        for _ in pipelined {
            assert_eq!(session.receive().await?.context("the connection closed")?.code, 0);
        }
    }

    let mut nodes = NODES;
    while nodes < 2 * NODES && session.call(&create(nodes)).await?.code == 0 {
        nodes += 1;
    }
    ensure!((76..=80).contains(&nodes), "{nodes} znodes fit");
    Ok(())
}

#[tokio::test]
async fn an_etcd_snapshot_has_few_messages_and_little_padding() -> Result<()> {
    let server = start(&[])?;
    let mut client = Client::connect(&server.url()).await?;
    write(&mut client, 0..2_000, || noise(2_000)).await?;

    let mut stream = client.maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let mut sizes = Vec::new();
    while let Some(message) = stream.message().await? {
        sizes.push(message.blob.len());
    }
    ensure!(sizes.len() <= 8 && (4_000_000..4_500_000).contains(&sizes.iter().sum::<usize>()), "{sizes:?}");
    Ok(())
}
