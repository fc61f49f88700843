//! Backups, recovery, the backend quota, metrics and `conclavectl` cover znodes.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_state::znode::Code;
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Server, free_ports, metric},
    zookeeper::{
        LONG_SESSIONS, Session,
        request::{self, PERSISTENT, Request},
        start_cluster, start_member,
    },
};
use conclave_wire::etcdserverpb as pb;
use conclave_zookeeper::codec::Opcode;
use futures::future::try_join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{SEQUENTIAL, assert_copy, dump, hold_ephemeral, populate};
use crate::data::{assert_rejected, done};

#[tokio::test]
async fn every_kind_of_backup_restores_the_tree_without_sessions() -> Result<()> {
    let ((server, address), dir) = (start_member(&[]).await?, tempfile::tempdir()?);
    let (dir, endpoints) = (dir.path(), format!("--endpoints={}", server.url()));
    populate(address, "/one").await?;
    fs::create_dir(dir.join("backups"))?;
    let to = format!("--to={}/backups", dir.display());
    let schedule = Bare::conclavectl(server.client)?.follow(&["backup", "run", &to, "--increments-every=1s"])?;
    schedule.lines.recv_timeout(TIMEOUT)?;
    // Only increments hold these changes, none of which moves etcd's revision.
    populate(address, "/two").await?;
    let (holder, expected) = (hold_ephemeral(address).await?, dump(address).await?);
    ensure!(schedule.stop()? == Some(0));
    done(dir, &format!("etcdctl {endpoints} snapshot save etcd.db"))?;
    done(dir, "etcdutl snapshot restore etcd.db --data-dir=for-etcd")?;

    for (name, command) in [("chain", "backup restore --from=backups"), ("file", "snapshot restore etcd.db")] {
        let summary = done(dir, &format!("conclavectl {command} --data-dir={name}"))?;
        ensure!(summary.contains("19 znodes"), "{summary}");
    }
    let mut earlier_zxid = holder.last_zxid;
    for name in ["chain", "file", "for-etcd"] {
        let (address, _) = free_ports()?;
        let flags = vec![format!("--listen-zookeeper-urls=zk://{address}"), LONG_SESSIONS.to_owned()];
        let restored =
            Server::start(Kind::Conclave, &Options { data_dir: Some(dir.join(name)), flags, ..Options::default() })?;
        let mut session = eventually("a session", async || Session::open(address).await).await?;
        ensure!(session.id > earlier_zxid, "{name} repeats the zxids of the previous restore");
        let from_other_history = Session::connect(address, (session.id, &holder.password), 0, i64::MAX).await?;
        ensure!(from_other_history.id == 0, "{name}: the session has not expired");
        assert_copy(address, &expected, &holder).await?;
        let ctl = format!("conclavectl --endpoints={} --command-timeout=30s", restored.url());
        let stat = done(dir, &format!("{ctl} zookeeper stat /two/queue"))?;
        ensure!(stat.contains("kind = container"), "{stat}");
        session.succeed(&request::create("/last", b"", PERSISTENT)).await?;
        earlier_zxid = session.last_zxid;
    }
    Ok(())
}

#[tokio::test]
async fn a_member_that_lost_its_store_gets_the_tree_from_a_snapshot() -> Result<()> {
    let (mut cluster, addresses) = start_cluster(3, &[]).await?;
    populate(addresses[0], "/one").await?;
    let expected = dump(addresses[2]).await?;
    cluster.kill(2)?;
    fs::write(cluster.members[2].data_dir.join("kv/CURRENT"), "corrupt")?;
    cluster.start_members(&[2])?;
    ensure!(eventually("the tree", async || dump(addresses[2]).await).await? == expected);
    eventually("equal hashes", async || {
        let mut hashes = Vec::new();
        for url in cluster.urls() {
            hashes.push(Client::connect(&url).await?.maintenance.hash(pb::HashRequest {}).await?.into_inner().hash);
        }
        ensure!(hashes == [hashes[0]; 3], "{hashes:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn znodes_count_towards_the_backend_quota() -> Result<()> {
    let (server, address) = start_member(&["--quota-backend-bytes=8000000"]).await?;
    // Random, because the quota counts compressed bytes.
    let mut data = vec![0_u8; 500_000];
    ChaCha8Rng::seed_from_u64(1).fill(&mut data[..]);
    let (mut session, create) = (Session::open(address).await?, request::create("/n", &data, SEQUENTIAL));
    let mut codes = Vec::new();
    for _ in 0..30 {
        codes.push(session.call(&create).await?.code);
    }
    codes.dedup();
    assert_eq!(codes, [0, Code::SystemError as i32]);
    let alarms = Client::connect(&server.url()).await?.maintenance.alarm(pb::AlarmRequest::default()).await?;
    assert_eq!(alarms.into_inner().alarms.len(), 1);
    session.succeed(&request::set_data("/n0000000000", b"smaller", -1)).await.map(drop)
}

#[tokio::test]
async fn overwrites_through_all_members_leave_space_for_keys_and_znodes() -> Result<()> {
    const NODES: usize = 60;
    let (cluster, addresses) = start_cluster(3, &["--quota-backend-bytes=8000000", LONG_SESSIONS]).await?;
    let mut data = vec![0_u8; 100_000];
    ChaCha8Rng::seed_from_u64(1).fill(&mut data[..]);
    let mut session = Session::open(addresses[0]).await?;
    for number in 0..NODES {
        session.succeed(&request::create(&format!("/{number}"), &data, PERSISTENT)).await?;
    }

    let overwrites: Vec<_> = (0..NODES).map(|number| request::set_data(&format!("/{number}"), &data, -1)).collect();
    let mut writers = Vec::new();
    for (address, url) in addresses.into_iter().zip(cluster.urls()) {
        writers.push((Session::open(address).await?, Client::connect(&url).await?));
    }

    // In rounds, so that the writers overlap however they are scheduled.
    for round in overwrites.chunks(4) {
        try_join_all(writers.iter_mut().map(|(session, client)| write_znodes_and_key(session, client, round))).await?;
    }
    for (session, _) in &mut writers {
        session.succeed(&request::create("/lock", b"", SEQUENTIAL)).await?;
    }
    Ok(())
}

async fn write_znodes_and_key(session: &mut Session, client: &mut Client, pipelined: &[Request]) -> Result<()> {
    session.send(pipelined).await?;
    for _ in pipelined {
        assert_eq!(session.receive().await?.context("the connection closed")?.code, 0);
    }
    client.kv.put(pb::PutRequest { key: "key".into(), ..Default::default() }).await?;
    Ok(())
}

#[tokio::test]
async fn conclavectl_and_metrics_show_the_tree() -> Result<()> {
    let ((server, address), dir) = (start_member(&[]).await?, tempfile::tempdir()?);
    let ctl = |line: &str| format!("conclavectl --endpoints={} --command-timeout=30s zookeeper {line}", server.url());
    let run = |line: &str| done(dir.path(), &ctl(line));
    assert_eq!(run("ls")?, "");
    let mut session = hold_ephemeral(address).await?;
    session.succeed(&request::create("/wide", b"text", PERSISTENT)).await?;
    // More than one page.
    session.succeed(&request::multi(Opcode::Multi, &vec![request::create("/wide/", b"", SEQUENTIAL); 1_001])).await?;
    for (name, expected) in [("znodes", 1_008.0), ("ephemerals", 1.0), ("sessions", 1.0), ("zxid", 5.0)] {
        assert_eq!(metric(server.client, &format!("conclave_zookeeper_{name}"))?, expected, "{name}");
    }
    assert_eq!(run("ls -R")?.lines().count(), 1_007);
    ensure!(run("ls /wide")?.lines().eq((0..1_001).map(|number| format!("{number:010}"))));
    assert_eq!(run("get /wide")?, "text\n");
    let json: serde_json::Value = serde_json::from_str(&run("get /wide -w json")?)?;
    ensure!(json["data"] == "dGV4dA==" && json["num_children"] == 1_001, "{json}");
    assert_rejected(dir.path(), &ctl("stat /missing"), "does not exist")?;
    assert_rejected(dir.path(), &ctl("ls wide/"), "invalid znode path")
}
