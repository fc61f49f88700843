//! Tests leadership transfer between real members, and client errors without a leader.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, peers, skip},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;
use tonic::{Code, Request, Status};

const WRITERS: usize = 16;
/// Limit for shutdown, tripled for a busy machine.
const END: Duration = Duration::from_millis(3 * 1_500);

async fn client(cluster: &Cluster, n: usize) -> Result<Client> {
    Client::connect(&cluster.members[n].url()).await
}

async fn status(cluster: &Cluster, n: usize) -> Result<pb::StatusResponse> {
    Ok(client(cluster, n).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner())
}

async fn id(cluster: &Cluster, n: usize) -> Result<u64> {
    Ok(status(cluster, n).await?.header.context("missing header")?.member_id)
}

fn code_and_message<T>(response: Result<T, Status>) -> (Code, String) {
    match response {
        Ok(_) => (Code::Ok, String::new()),
        Err(status) => (status.code(), status.message().to_owned()),
    }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "x".into(), ..Default::default() }
}

fn get(serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: "a".into(), serializable, ..Default::default() }
}

fn needs_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

async fn move_leader(cluster: &Cluster, at: usize, target_id: u64) -> Result<(Code, String)> {
    Ok(code_and_message(client(cluster, at).await?.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await))
}

async fn moves(kind: Kind) -> Result<()> {
    let cluster = Cluster::start(kind, 3, 21)?;
    let leader = cluster.leader().await?;
    let (next, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (leader_id, next_id) = (id(&cluster, leader).await?, id(&cluster, next).await?);
    let not_leader = (Code::FailedPrecondition, "etcdserver: not leader".to_owned());
    assert_eq!(move_leader(&cluster, next, next_id).await?, not_leader);
    assert_eq!(move_leader(&cluster, other, leader_id).await?, not_leader);
    let bad = (Code::FailedPrecondition, "etcdserver: bad leader transferee".to_owned());
    assert_eq!(move_leader(&cluster, leader, 77).await?, bad);
    assert_eq!(move_leader(&cluster, leader, leader_id).await?, (Code::Ok, String::new()));
    let term = status(&cluster, leader).await?.raft_term;
    assert_eq!(move_leader(&cluster, leader, next_id).await?, (Code::Ok, String::new()));
    assert_eq!(cluster.leader().await?, next);
    assert_eq!(status(&cluster, next).await?.raft_term, term + 1);
    Ok(())
}

#[tokio::test]
async fn leadership_moves_to_the_requested_member() -> Result<()> {
    moves(Kind::Conclave).await?;
    if peers().is_err() {
        skip("no etcd");
        return Ok(());
    }
    moves(Kind::Etcd).await
}

#[tokio::test]
async fn a_stopping_leader_transfers_leadership() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 22)?;
    for _ in 0..3 {
        let leader = cluster.leader().await?;
        let others = (0..3).filter(|n| *n != leader).map(|n| cluster.members[n].url());
        let writers = Writers::start(others.collect(), WRITERS, "w");
        writers.more(200).await?;
        let term = status(&cluster, leader).await?.raft_term;
        let mut server = cluster.members[leader].server.take().context("the member is not running")?;
        let started = Instant::now();
        let stopping = std::thread::spawn(move || server.stop().map(|ended| (ended, started.elapsed(), server)));
        eventually("leader in the next term", async || {
            let status = status(&cluster, (leader + 1) % 3).await?;
            ensure!(status.raft_term > term && status.leader != 0, "{status:?}");
            Ok(())
        })
        .await?;
        let elected = started.elapsed();
        let (ended, end, server) = stopping.join().expect("stopping does not panic")?;
        assert!(ended.success(), "{ended}");
        // The next term began while the old leader was still serving, so its exit did not cause the election.
        server.wait_for_log(r#""handed-over":true"#).await?;
        drop(server);
        assert!(end < END, "exit after {end:?}");
        assert_eq!(status(&cluster, (leader + 1) % 3).await?.raft_term, term + 1, "expected exactly one election");
        writers.more(200).await?;
        let acknowledged = writers.stop()?;
        println!("new leader after {elected:?}, exit after {end:?}, longest gap {:?}", acknowledged.longest_gap);
        cluster.start_members(&[leader])?;
        cluster.wait_converged().await?;
        acknowledged.check(&cluster.members[leader].url(), "w/").await?;
    }
    Ok(())
}

/// A lease renewed through a follower survives the leader; an unrenewed one expires.
#[tokio::test]
async fn leases_outlive_leaders() -> Result<()> {
    const TTL: i64 = 3;
    let mut cluster = Cluster::start(Kind::Conclave, 3, 23)?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let mut at = client(&cluster, follower).await?;
    for id in [7, 8] {
        at.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await?;
        let put = pb::PutRequest { lease: id, ..put(&format!("leased-{id}")) };
        at.kv.put(put).await?;
    }
    let renewed_at = Instant::now();
    let renewed = at.keep_alive(7).await?;
    assert_eq!((renewed.id, renewed.ttl), (7, TTL));
    assert_eq!(at.keep_alive(9).await?.ttl, 0, "there is no such lease");
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let remaining = at.lease.lease_time_to_live(request).await?.into_inner();
    let min_ttl = TTL - 1 - i64::try_from(renewed_at.elapsed().as_secs())?;
    assert!((min_ttl..=TTL).contains(&remaining.ttl) && remaining.granted_ttl == TTL, "{remaining:?}");
    assert_eq!(remaining.keys, ["leased-7"]);
    cluster.kill(leader)?;
    let started = Instant::now();
    let exists = async |client: &mut Client, key: &str| -> Result<bool> {
        let get = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        Ok(client.kv.range(get).await?.into_inner().count == 1)
    };
    let mut gone = None;
    // Renew periodically, as a client would.
    let mut renewals = tokio::time::interval(Duration::from_millis(200));
    while started.elapsed() < Duration::from_secs(3 * TTL as u64 + 4) {
        assert_eq!(at.keep_alive(7).await?.ttl, TTL, "{:?}", started.elapsed());
        if gone.is_none() && !exists(&mut at, "leased-8").await? {
            gone = Some(started.elapsed());
        }
        renewals.tick().await;
    }
    let gone = gone.context("the unrenewed lease did not expire")?;
    assert!(gone > Duration::from_secs(TTL as u64 - 1), "{gone:?}");
    assert!(exists(&mut at, "leased-7").await?);
    Ok(())
}

/// Returns the responses of a member that has lost its quorum.
async fn responses_without_quorum(kind: Kind) -> Result<Vec<(&'static str, Code, String)>> {
    let mut cluster = Cluster::start(kind, 3, 24)?;
    let leader = cluster.leader().await?;
    let alone = (leader + 1) % 3;
    client(&cluster, alone).await?.kv.put(put("a")).await?;
    cluster.kill(leader)?;
    cluster.kill((leader + 2) % 3)?;
    eventually("report of a lost leader", async || {
        ensure!(status(&cluster, alone).await?.leader == 0);
        Ok(())
    })
    .await?;
    let at = client(&cluster, alone).await?;
    let (mut one, mut two, mut three, mut four) = (at.clone(), at.clone(), at.clone(), at.clone());
    let mut all = Vec::new();
    let mut add = |description, (code, text)| all.push((description, code, text));
    add("a serializable read", code_and_message(one.kv.range(get(true)).await));
    add("a write that needs a leader", code_and_message(one.kv.put(needs_leader(put("a"))).await));
    add("a read that needs a leader", code_and_message(one.kv.range(needs_leader(get(true))).await));
    let (write, read, renewal, remaining, grant) = tokio::join!(
        one.kv.put(put("a")),
        two.kv.range(get(false)),
        at.keep_alive(7),
        three.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false }),
        four.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 60 }),
    );
    add("a write", code_and_message(write));
    add("a read", code_and_message(read));
    add("lease renewal", code_and_message(renewal));
    add("a lease's time", code_and_message(remaining));
    add("a grant", code_and_message(grant));
    let errors = status(&cluster, alone).await?.errors;
    add("the status", (Code::Ok, errors.join(", ")));
    Ok(all)
}

#[tokio::test]
async fn errors_without_a_leader_match_etcd() -> Result<()> {
    let conclave = responses_without_quorum(Kind::Conclave).await?;
    println!("{conclave:#?}");
    if peers().is_err() {
        skip("no etcd");
        return Ok(());
    }
    assert_eq!(conclave, responses_without_quorum(Kind::Etcd).await?);
    Ok(())
}
