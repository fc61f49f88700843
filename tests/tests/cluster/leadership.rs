//! Tests leadership transfer between real members, and client errors without a leader.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, peers, skip},
};
use conclave_wire::etcdserverpb as pb;
use tonic::{Code, Request, Status};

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
