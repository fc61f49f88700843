//! Adds, removes, updates and replaces members under writes, and compares responses with etcd.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use conclave_net::tls::Dialer;
use conclave_node::startup::join::{JoinRequest, JoinResponse};
use conclave_server::peer;
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually, wait_converged},
    etcdctl::Bare,
    process::{Kind, metric},
    writers::Writers,
};
use conclave_wire::{
    conclave::admin::v1::LogRequest,
    etcdserverpb::{self as pb, watch_request::RequestUnion},
};
use tonic::Code;

/// One member becomes three, then five, then three, then one, under writes, with kills in between.
#[tokio::test]
async fn a_cluster_grows_and_shrinks_under_writes() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let outcome = async {
        grow(&mut cluster).await?;
        shrink(&mut cluster).await
    };
    let outcome = outcome.await;
    let logs = cluster.logs();
    outcome.with_context(|| logs)?;
    assert_eq!(cluster.table(0).await?.len(), 1);
    Ok(())
}

/// Grows to five members. The newest is killed at a random point of the change and restarted.
async fn grow(cluster: &mut Cluster) -> Result<()> {
    let writers = Writers::start(cluster.urls(), 16, "grow");
    writers.more(100).await?;
    for n in 1..5 {
        let added = cluster.add(n - 1, false).await?;
        assert_eq!(added, n);
        cluster.has_started(0, n).await?;
        writers.more(50).await?;
        if n >= 2 {
            cluster.members[n - 1].server.take().context("the member is not running")?.kill()?;
            writers.more(50).await?;
            cluster.start_member(n - 1).await?;
        }
    }
    let acknowledged = writers.stop()?;
    wait_converged(&cluster.urls()).await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "grow/").await?;
    }
    println!("{} writes, longest gap {:?}", acknowledged.values.len(), acknowledged.longest_gap);
    Ok(())
}

/// Shrinks to one member. Removed members keep their data.
async fn shrink(cluster: &mut Cluster) -> Result<()> {
    let writers = Writers::start(cluster.urls(), 16, "shrink");
    for n in (1..5).rev() {
        writers.more(50).await?;
        let id = cluster.id(0, &cluster.members[n].name).await?;
        cluster.remove(0, id).await?;
        let (status, log) = cluster.ended(n).await?;
        assert_eq!(status.code(), Some(79), "{log}");
        assert!(log.contains("permanently removed"), "{log}");
        assert!(cluster.members[n].data_dir.join("identity").exists(), "its data is kept");
        writers.more(50).await?;
    }
    let acknowledged = writers.stop()?;
    acknowledged.check(&cluster.urls()[0], "shrink/").await?;
    println!("{} writes, longest gap {:?}", acknowledged.values.len(), acknowledged.longest_gap);
    Ok(())
}

/// It cannot renew sessions any more, and etcd's clients would give up on the errors of a learner or a lost leader.
#[tokio::test]
async fn a_removed_member_sends_its_clients_away_before_it_exits() -> Result<()> {
    for is_leader in [false, true] {
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
        let leader = cluster.leader().await?;
        let removed = if is_leader { leader } else { (leader + 1) % 3 };
        let mut client = cluster.client(removed).await?;
        let (requests, mut responses) = client.watch_stream();
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key: "a".into(), ..Default::default() });
        requests.send(pb::WatchRequest { request_union: Some(create) }).await?;
        in_time("response", responses.message()).await??.context("the watch was not created")?;

        let id = cluster.id(leader, &cluster.members[removed].name).await?;
        cluster.remove(leader, id).await?;

        let ended = in_time("end of the watch", responses.message()).await?.err().context("the watch did not fail")?;
        assert_eq!(ended.code(), Code::Unavailable, "{ended}");
        assert!(ended.message().contains("was removed"), "{ended}");

        let mut put = tonic::Request::new(pb::PutRequest { key: "a".into(), ..Default::default() });
        put.metadata_mut().insert("hasleader", "true".parse()?);
        let refused = client.kv.put(put).await.err().context("the removed member accepted a write")?;
        // On a slow machine, the member may have exited already.
        assert!(!["learner", "no leader"].iter().any(|reason| refused.message().contains(reason)), "{refused}");
        assert_eq!(cluster.ended(removed).await?.0.code(), Some(79));
    }
    Ok(())
}

/// A member removed while it was down is rejected on every restart.
#[tokio::test]
async fn a_removed_member_cannot_rejoin() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    for n in 1..3 {
        cluster.add(0, false).await?;
        cluster.has_started(0, n).await?;
    }
    let id = cluster.id(0, "m3").await?;
    cluster.members[2].server.take().context("the member is not running")?.kill()?;
    cluster.remove(1, id).await?;
    for _ in 0..2 {
        cluster.spawn(2)?;
        let (status, log) = cluster.ended(2).await?;
        assert_eq!(status.code(), Some(79), "{log}");
        assert!(log.contains("\"cause\":\"removed\""), "{log}");
    }
    // Its addresses can be reused under a new ID.
    std::fs::remove_dir_all(&cluster.members[2].data_dir)?;
    let url = format!("--peer-urls=http://{}", cluster.members[2].peer);
    eventually("successful member add", async || cluster.ctl(0, &["member", "add", "m3", &url])).await?;
    cluster.members[2].initial_cluster = cluster.initial_cluster(0..3);
    cluster.spawn(2)?;
    assert_ne!(cluster.has_started(0, 2).await?, id);
    Ok(())
}

/// An emptied member is rejected in every start mode, as is a member that was never added.
#[tokio::test]
async fn an_emptied_member_does_not_join_again() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    cluster.add(0, true).await?;
    cluster.has_started(0, 1).await?;
    cluster.members[1].server.take().context("the member is not running")?.kill()?;
    std::fs::remove_dir_all(&cluster.members[1].data_dir)?;
    let peer = format!("http://{}", cluster.members[0].peer);
    for flags in [vec!["--initial-cluster-state=existing".to_owned()], vec![format!("--join={peer}")]] {
        cluster.members[1].flags = flags;
        cluster.spawn(1)?;
        let (status, log) = cluster.ended(1).await?;
        assert_eq!(status.code(), Some(78), "{log}");
        assert!(log.contains("\"cause\":\"disk-emptied\""), "{log}");
    }
    cluster.plan_member()?;
    cluster.members[2].flags.push(format!("--join={peer}"));
    cluster.spawn(2)?;
    let (status, log) = cluster.ended(2).await?;
    assert_eq!(status.code(), Some(78), "{log}");
    assert!(log.contains("\"cause\":\"not-a-member\""), "{log}");
    assert!(!cluster.members[2].data_dir.join("identity").exists());
    Ok(())
}

/// The member that admitted the second voter dies before responding. Nothing can commit without the new member, which
/// cannot start without that response (test `growth`, seed 6).
#[tokio::test]
async fn a_repeated_join_request_is_admitted() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let n = cluster.plan_added(0, false).await?;
    let (m1, peer_urls) =
        (format!("http://{}", cluster.members[0].peer), vec![format!("http://{}", cluster.members[n].peer)]);
    let send = async |claim| {
        let request = JoinRequest { peer_urls: peer_urls.clone(), claim };
        in_time("answer", peer::request_join(&Dialer::default(), &m1, &request)).await?.map_err(anyhow::Error::msg)
    };
    let (_, JoinResponse::Expected { member, .. }) = send(None).await? else {
        bail!("the added member is not expected")
    };
    let claim = Some((member, 77));
    ensure!(matches!(send(claim).await?.1, JoinResponse::Expected { .. }), "the join was rejected");
    cluster.kill(0)?;
    cluster.spawn(0)?;
    // The claim is committed, and applied again.
    eventually("join response without a quorum", async || {
        let before = Instant::now();
        let response = send(claim).await?.1;
        ensure!(matches!(response, JoinResponse::Expected { .. }), "{response:?} after {:?}", before.elapsed());
        Ok(())
    })
    .await?;
    let other = send(Some((member, 78))).await?.1;
    ensure!(!matches!(other, JoinResponse::Expected { .. }), "a second data directory was admitted under the same ID");
    Ok(())
}

/// A learner joins with `--join`, catches up, rejects the same calls as in etcd and is promoted. Then the leader is
/// removed.
#[tokio::test]
async fn a_learner_becomes_the_leader() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    cluster.ctl(0, &["put", "a", "1"])?;
    let n = cluster.plan_added(0, true).await?;
    let join = format!("--join=http://{}", cluster.members[0].peer);
    cluster.members[n].flags = vec![join];
    cluster.spawn(n)?;
    let id = cluster.has_started(0, n).await?;
    eventually("caught-up learner", async || {
        let read = cluster.ctl(1, &["get", "a", "--consistency=s", "--print-value-only"])?;
        ensure!(read == "1\n", "{read}");
        Ok(())
    })
    .await?;
    let rejected = cluster.rejected(1, &["put", "b", "2"])?;
    assert!(rejected.contains("rpc not supported for learner"), "{rejected}");
    eventually("promotion", async || cluster.ctl(0, &["member", "promote", &format!("{id:x}")])).await?;
    cluster.ctl(0, &["put", "b", "2"])?;
    let first = cluster.id(0, "m1").await?;
    cluster.remove(0, first).await?;
    let (status, log) = cluster.ended(0).await?;
    assert_eq!(status.code(), Some(79), "{log}");
    eventually("successful write", async || cluster.ctl(1, &["put", "c", "3"])).await?;
    assert_eq!(cluster.ctl(1, &["get", "b", "--print-value-only"])?, "2\n");
    assert_eq!(cluster.table(1).await?.len(), 1);
    Ok(())
}

/// Every write needs the second of two voters, so it must not be promoted while it installs a snapshot.
#[tokio::test]
async fn a_learner_is_promoted_only_after_its_snapshot_is_installed() -> Result<()> {
    let short = [
        "--snapshot-count=20",
        "--snapshot-catchup-entries=5",
        "--log-segment-bytes=4194304",
        "--recovery-bytes-per-second=4194304",
    ];
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &short).await?;
    let mut client = cluster.client(0).await?;
    for key in 0..96 {
        let (key, value) = (format!("k{key}").into(), vec![7; 128 << 10].into());
        client.kv.put(pb::PutRequest { key, value, ..Default::default() }).await?;
    }
    eventually("log truncation", async || match client.admin.clone().log(LogRequest { first: 1 }).await {
        Err(status) if status.code() == Code::OutOfRange => Ok(()),
        _ => bail!("the first entry still exists"),
    })
    .await?;
    let n = cluster.add(0, true).await?;
    // A resumed transfer is installed from its file. At this rate that takes three seconds, during which promotion is attempted.
    let partial = cluster.members[n].data_dir.join("archive/partial");
    eventually("the first chunks", async || (partial.metadata()?.len() >= 1 << 20).then_some(()).context("too few"))
        .await?;
    cluster.kill(n)?;
    cluster.spawn(n)?;
    let id = cluster.table(0).await?.iter().find(|member| member.is_learner).context("the learner is not listed")?.id;
    let promote = async || Ok(client.cluster.clone().member_promote(pb::MemberPromoteRequest { id }).await?);
    eventually("promotion", promote).await?;
    let installed = metric(cluster.members[n].client, "conclave_archives_installed_total")?;
    ensure!(installed >= 1.0, "promoted before the snapshot was installed");
    Ok(())
}

/// Compares single-member clusters, ignoring IDs and addresses.
#[tokio::test]
async fn membership_errors_match_etcd() -> Result<()> {
    let mut messages = Vec::new();
    for kind in [Kind::Conclave, Kind::Etcd] {
        let mut cluster = Cluster::bootstrap(kind, 1, &[]).await?;
        let own = cluster.members[0].peer;
        let id = format!("{:x}", cluster.id(0, "m1").await?);
        let own_url = format!("--peer-urls=http://{own}");
        let mut words = Vec::new();
        let mut send = |args: &[&str]| -> Result<()> {
            let printed = Bare::new(cluster.members[0].client).run(args, "")?;
            let mut text = if printed.success { printed.out } else { printed.errors.join("\n") };
            text = text.replace(&id, "ID").replace(&own.to_string(), "OWN");
            words.push(format!("{}: {}", args[..2].join(" "), error_of(&text)));
            Ok(())
        };
        send(&["member", "add", "x", &own_url])?;
        send(&["member", "add", "x", "--peer-urls=http://nowhere"])?;
        send(&["member", "remove", "abc"])?;
        send(&["member", "remove", &id])?;
        send(&["member", "promote", "abc"])?;
        send(&["member", "promote", &id])?;
        send(&["member", "update", "abc", "--peer-urls=http://127.0.0.1:1"])?;
        send(&["member", "add", "l1", "--peer-urls=http://127.0.0.1:1", "--learner"])?;
        send(&["member", "add", "l2", "--peer-urls=http://127.0.0.1:2", "--learner"])?;
        let learner = format!("{:x}", table_without_name(&cluster).await?);
        let mut send = |args: &[&str]| -> Result<()> {
            let printed = Bare::new(cluster.members[0].client).run(args, "")?;
            let text = if printed.success { printed.out } else { printed.errors.join("\n") };
            words.push(format!("{}: {}", args[..2].join(" "), error_of(&text)));
            Ok(())
        };
        send(&["member", "promote", &learner])?;
        send(&["member", "update", &learner, &own_url])?;
        send(&["member", "remove", &learner])?;
        send(&["member", "remove", &learner])?;
        send(&["member", "promote", &learner])?;
        cluster.members.clear();
        messages.push(words);
    }
    assert_eq!(messages[0], messages[1]);
    Ok(())
}

async fn table_without_name(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.table(0).await?.into_iter().find(|member| member.name.is_empty()).context("no learner")?.id)
}

/// Extracts the server's error from etcdctl's output. Success output contains IDs and is not compared.
fn error_of(printed: &str) -> String {
    let at = printed.find("etcdserver: ").or_else(|| printed.find("rpc error"));
    at.map_or("succeeded".to_owned(), |at| {
        printed[at..].lines().next().unwrap_or_default().trim_end_matches('"').to_owned()
    })
}
