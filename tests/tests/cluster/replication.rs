//! Tests three real members with clients on each, leader crashes, an emptied disk and network faults.

use std::{
    fs,
    io::{Read, Write},
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, connect_tcp, in_time},
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    http1,
    process::{CommandOutput, Kind, Process, run_to_end},
    writers::Writers,
};
use conclave_wire::{conclave::peer::v1 as pb_peer, etcdserverpb as pb};

const WRITERS: usize = 16;

async fn put(url: &str, key: &str, value: &str) -> Result<i64> {
    let put = pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    let mut client = Client::connect(url).await?;
    let response = in_time("put response", client.kv.put(put)).await??.into_inner();
    Ok(response.header.context("missing header")?.revision)
}

#[tokio::test]
async fn etcdctl_works_through_every_member() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let leader = cluster.leader().await?;
    let followers: Vec<_> = (0..3).filter(|n| *n != leader).collect();
    for n in 0..3 {
        let (key, other) = (format!("key-{n}"), (n + 1) % 3);
        cluster.ctl(n, &["put", &key, "first"])?;
        // A linearizable read on any member sees a write acknowledged by another.
        assert_eq!(cluster.ctl(other, &["get", &key, "--print-value-only"])?, "first\n");
        let server = cluster.members[n].server.as_ref().context("the member is not running")?;
        let follow = Bare::new(server.client).follow(&["watch", &key, "--rev=1"])?;
        cluster.ctl(other, &["put", &key, "second"])?;
        assert_eq!(follow.until("second")?, ["PUT", &key, "first", "PUT", &key, "second"]);
        let txn = format!("value(\"{key}\") = \"second\"\n\nput {key} third\n\nput {key} wrong\n\n");
        Bare::new(cluster.members[n].client).succeed(["txn"], &txn)?;
        assert_eq!(cluster.ctl(other, &["get", &key, "--print-value-only"])?, "third\n");
        let granted = cluster.ctl(n, &["lease", "grant", "600"])?;
        let lease = granted.split(' ').nth(1).context("missing ID")?.to_owned();
        cluster.ctl(other, &["put", "leased", "x", &format!("--lease={lease}")])?;
        cluster.ctl(n, &["lease", "revoke", &lease])?;
        assert_eq!(cluster.ctl(other, &["get", "leased"])?, "", "revoking the lease must delete its keys");
        let list = cluster.ctl(n, &["member", "list"])?;
        for member in &cluster.members {
            assert!(list.contains(&format!("started, {}, http://{}", member.name, member.proxy.address)), "{list}");
        }
    }
    for n in followers {
        let (from, to) = (cluster.members[n].url(), cluster.members[leader].url());
        let revision = put(&from, "through-a-follower", &n.to_string()).await?;
        assert_eq!(put(&to, "through-the-leader", "x").await?, revision + 1, "all members share one revision order");
    }
    let status = cluster.ctl(0, &["endpoint", "status", "--cluster", "--write-out=json"])?;
    let leader = Client::connect(&cluster.urls()[0]).await?.maintenance.status(pb::StatusRequest {}).await?;
    let leader = format!("\"leader\":{}", leader.into_inner().leader);
    assert_eq!(status.matches(&leader).count(), 3, "{status}");
    cluster.wait_converged().await?;
    Ok(())
}

fn assert_rejected(
    mut command: Command,
    termination_log: &std::path::Path,
) -> Result<(CommandOutput, serde_json::Value)> {
    fs::write(termination_log, "")?;
    command.arg(format!("--termination-log={}", termination_log.display()));
    let ended = run_to_end(command)?;
    let line = ended.stderr.lines().find(|line| line.starts_with("{\"cause\"")).context("no JSON line")?.to_owned();
    assert_eq!(fs::read_to_string(termination_log)?, line, "the termination log must have the same line");
    Ok((ended, serde_json::from_str(&line)?))
}

#[tokio::test]
async fn a_wiped_data_directory_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 4)?;
    put(&cluster.members[0].url(), "before", "x").await?;
    cluster.leader().await?;
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("termination-log");
    // The second member is down, so the wiped member's vote would complete a majority.
    cluster.kill(2)?;
    cluster.kill(1)?;
    fs::remove_dir_all(&cluster.members[2].data_dir)?;
    let url = cluster.members[0].url();
    let leader = async || -> Result<u64> {
        let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?;
        Ok(status.into_inner().leader)
    };
    eventually("report of a lost leader", async || {
        ensure!(leader().await? == 0);
        Ok(())
    })
    .await?;
    for _ in 0..2 {
        let (ended, reported) = assert_rejected(cluster.command(2)?, &log)?;
        assert_eq!((ended.status.code(), reported["exit"].as_i64()), (Some(78), Some(78)), "{}", ended.stderr);
        assert_eq!(reported["cause"], "disk-emptied", "{reported}");
        assert!(!ended.stderr.contains("starting Raft node"), "Raft must not start: {}", ended.stderr);
        let identity = fs::read_to_string(cluster.members[2].data_dir.join("identity"))?;
        assert!(identity.contains("\"initialised\": false"), "{identity}");
    }
    assert_eq!(leader().await?, 0, "the first member must get no vote");
    cluster.start_members(&[1])?;
    cluster.leader().await?;
    put(&cluster.members[0].url(), "after", "x").await?;
    assert_eq!(cluster.ctl(1, &["get", "before", "--print-value-only"])?, "x\n");
    let (ended, _) = assert_rejected(cluster.command(2)?, &log)?;
    assert_eq!(ended.status.code(), Some(78));
    Ok(())
}

#[tokio::test]
async fn a_first_start_with_the_bootstrap_flag_waits_for_all() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 5)?;
    let mut early: Vec<_> = (0..2)
        .map(|n| Process::spawn(cluster.command(n)?.arg("--bootstrap").stderr(std::process::Stdio::piped())))
        .collect::<Result<Vec<_>>>()?;
    // Each member records the other after their handshake.
    eventually("handshake between the two members", async || {
        for (n, member) in cluster.members[..2].iter().enumerate() {
            ensure!(member.data_dir.join("known-peers").exists(), "member {n}");
        }
        Ok(())
    })
    .await?;
    for member in &cluster.members[..2] {
        assert!(fs::read_to_string(member.data_dir.join("identity"))?.contains("\"initialised\": false"));
    }
    for child in &mut early {
        let status = child.stop(Duration::from_secs(30))?;
        assert!(status.success(), "a requested stop must succeed: {status}");
        let mut log = String::new();
        child.stderr.take().context("piped")?.read_to_string(&mut log)?;
        assert!(!log.contains("starting Raft node"), "{log}");
    }
    // Restart with the same directories, this time with all members.
    cluster.start_members(&[0, 1, 2])?;
    put(&cluster.members[1].url(), "a", "b").await?;
    // From now on a majority is enough.
    (0..3).try_for_each(|n| cluster.kill(n))?;
    cluster.start_members(&[0, 2])?;
    put(&cluster.members[2].url(), "a", "c").await?;
    Ok(())
}

#[tokio::test]
async fn start_modes_validate_the_data_directory() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 6)?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    let header = list.header.context("missing header")?;
    cluster.kill(0)?;
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("termination-log");
    let with = |flags: &[String]| -> Result<(Option<i32>, String)> {
        let mut command = cluster.command(0)?;
        command.args(flags);
        let (ended, reported) = assert_rejected(command, &log)?;
        Ok((ended.status.code(), reported["cause"].as_str().context("missing cause")?.to_owned()))
    };
    let expect = |cluster: u64, member: u64| {
        ["--resume".to_owned(), format!("--expect-cluster-id={cluster:x}"), format!("--expect-member-id={member:x}")]
    };
    let mismatch = (Some(78), "identity-mismatch".to_owned());
    assert_eq!(with(&expect(header.cluster_id, header.member_id + 1))?, mismatch);
    assert_eq!(with(&expect(header.cluster_id + 1, header.member_id))?, mismatch);
    assert_eq!(with(&["--bootstrap".to_owned(), "--initial-cluster-token=another".to_owned()])?, mismatch);
    let empty = (Some(78), "empty-data".to_owned());
    let nowhere = format!("--data-dir={}", dir.path().join("nowhere").display());
    assert_eq!(with(&[nowhere.clone(), "--resume".to_owned()])?, empty);
    assert!(!dir.path().join("nowhere").exists(), "--resume made something");
    // The peers know this member with a different data directory.
    let emptied = (Some(78), "disk-emptied".to_owned());
    for mode in [format!("--join=http://{}", cluster.members[1].peer), "--initial-cluster-state=existing".to_owned()] {
        assert_eq!(with(&[nowhere.clone(), mode.clone()])?, emptied, "{mode}");
    }
    // With an existing member, every mode resumes, even with an invalid initial cluster.
    let continues = [
        expect(header.cluster_id, header.member_id).to_vec(),
        vec!["--bootstrap".to_owned()],
        vec!["--join=http://127.0.0.1:1".to_owned()],
        vec!["--initial-cluster-state=existing".to_owned(), "--initial-cluster=x=http://127.0.0.1:1".to_owned()],
    ];
    for flags in continues {
        let child = Process::spawn(cluster.command(0)?.args(&flags).stderr(std::process::Stdio::null()))?;
        let url = cluster.members[0].url();
        let started = eventually("resumed member", async || put(&url, "a", "b").await).await;
        drop(child);
        started.with_context(|| flags.join(" "))?;
    }
    Ok(())
}

/// Traffic to one member is delayed, cut mid-frame and corrupted.
#[tokio::test]
async fn writes_survive_network_faults() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 7)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(200).await?;
    for n in 0..3 {
        let faults = &cluster.members[n].proxy.faults;
        faults.delay_ms.store(40, SeqCst);
        writers.more(200).await.with_context(|| format!("delays to member {n}\n{}", cluster.logs()))?;
        faults.cut_one_in.store(40, SeqCst);
        writers.more(200).await.with_context(|| format!("delays and disconnects to member {n}\n{}", cluster.logs()))?;
        faults.flip_one_in.store(40, SeqCst);
        faults.delay_ms.store(0, SeqCst);
        writers
            .more(200)
            .await
            .with_context(|| format!("disconnects and bit flips to member {n}\n{}", cluster.logs()))?;
        eventually("disconnects and bit flips", async || {
            let (cuts, flips) = (faults.cuts.load(SeqCst), faults.flips.load(SeqCst));
            ensure!(cuts >= 5 && flips >= 5, "{cuts} disconnects, {flips} bit flips");
            Ok(())
        })
        .await?;
        faults.heal();
        faults.black_hole.store(true, SeqCst);
        writers.more(200).await.with_context(|| format!("nothing reaches member {n}\n{}", cluster.logs()))?;
        faults.heal();
        cluster.caught_up().await.with_context(|| format!("after the faults of member {n}\n{}", cluster.logs()))?;
    }
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    // Corruption in transit is detected and counted in etcd's metrics.
    let sum = |name: &str| -> Result<u64> {
        let mut sum = 0;
        for member in &cluster.members {
            let (_, page) = http1::get(member.client, "/metrics")?;
            let lines = page.lines().filter(|line| line.starts_with(name));
            sum += lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<u64>();
        }
        Ok(sum)
    };
    assert!(sum("etcd_network_peer_received_failures_total{")? > 0);
    assert!(sum("etcd_network_peer_sent_bytes_total{")? > 10_000);
    assert!(sum("etcd_network_peer_round_trip_time_seconds_count{")? > 0);
    assert!(sum("etcd_network_disconnected_peers_total{")? > 0);
    println!("longest gap {:?}", acknowledged.longest_gap);
    Ok(())
}

#[tokio::test]
async fn garbage_on_the_peer_port_closes_only_its_connection() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 8)?;
    let magic = b"\xc5CNCLVP\n";
    let frame = |payload: &[u8]| {
        let len = u32::try_from(payload.len()).expect("short");
        [&len.to_le_bytes()[..], &crc32c::crc32c(payload).to_le_bytes(), payload].concat()
    };
    let hello = pb_peer::Hello {
        protocol: 1,
        cluster: 1,
        member: 2,
        incarnation: 3,
        to: 4,
        level: 1,
        purpose: 1,
        last_index: 0,
        ..pb_peer::Hello::default()
    };
    let hello = prost::Message::encode_to_vec(&hello);
    let cases: Vec<Vec<u8>> = vec![
        b"\xc5".to_vec(),
        b"\xc5XXXXXXXXXXXX".to_vec(),
        magic.to_vec(),
        [&magic[..], &[0xff; 64]].concat(),
        [&magic[..], &frame(b"")].concat(),
        [&magic[..], &frame(&[0xff; 100])].concat(),
        [&magic[..], &frame(&hello)].concat(),
        [&magic[..], &frame(&hello)[..12]].concat(),
        [&magic[..], &frame(&vec![0; 1 << 20])].concat(),
    ];
    for member in &cluster.members {
        for case in &cases {
            let mut stream = connect_tcp(member.peer, Duration::from_secs(30))?;
            // It may be closed before all is written.
            let _ = stream.write_all(case);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response);
            assert!(response.is_empty() || response.starts_with(magic), "{case:?} got {response:?}");
        }
        // HTTP still works on the same port.
        let (status, response) = http1::get(member.peer, "/version")?;
        assert!(status == 200 && response.contains("\"etcdserver\":\"3.7"), "{response}");
        put(&member.url(), "a", "b").await?;
    }
    Ok(())
}
