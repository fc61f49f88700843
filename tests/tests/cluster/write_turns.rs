//! Expensive writes wait outside the log, so that other clients of any member pass them.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Tracer, metric},
    zookeeper::{self, Session, request},
};
use conclave_wire::etcdserverpb::{self as pb, range_request::SortTarget, request_op::Request};
use conclave_zookeeper::codec::Opcode;
use tokio::task::JoinSet;

const BURST: i64 = 20;
const KEYS_PER_WRITE: usize = 300;

#[derive(Clone, Copy, Debug)]
enum Heavy {
    Sort,
    Delete,
    Revoke,
}

fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn put(key: String, lease: i64) -> Request {
    Request::RequestPut(pb::PutRequest { key: key.into(), lease, ..Default::default() })
}

/// Makes one revision. Each `number` has a directory of keys on a lease.
async fn send(mut client: Client, heavy: Heavy, number: i64) -> Result<(), tonic::Status> {
    let key = format!("{number}/").into();
    let range_end = format!("{number}0").into();
    match heavy {
        Heavy::Sort => {
            let sort_target = SortTarget::Create.into();
            let oldest = pb::RangeRequest { key, range_end, limit: 1, sort_target, ..Default::default() };
            client.kv.txn(txn([put("new".into(), 0), Request::RequestRange(oldest)])).await.map(drop)
        }
        Heavy::Delete => {
            client.kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.map(drop)
        }
        Heavy::Revoke => client.lease.lease_revoke(pb::LeaseRevokeRequest { id: number }).await.map(drop),
    }
}

async fn wait_for_queue(cluster: &Cluster, length: i64) -> Result<()> {
    eventually("waiting writes", async || {
        let waiting = metric(cluster.members[0].client, "conclave_writes_waiting")?;
        ensure!(waiting == length as f64, "{waiting} writes wait");
        Ok(())
    })
    .await
}

/// Makes the first write of a burst last until the result is dropped.
fn stall_apply(cluster: &Cluster) -> Result<Tracer> {
    Tracer::attach(cluster.server(0)?, "apply", "futex", "delay_exit=600s")
}

async fn read(client: &Client, key: &str) -> Result<(i64, Option<i64>)> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let response = client.kv.clone().range(request).await?.into_inner();
    Ok((response.header.context("no header")?.revision, response.kvs.first().map(|kv| kv.mod_revision)))
}

#[tokio::test]
async fn light_requests_wait_for_one_write_of_a_burst() -> Result<()> {
    let (cluster, _) = zookeeper::start_cluster(2, &["--max-txn-ops=1000"]).await?;
    let mut busy = cluster.client(0).await?;
    let elsewhere = cluster.client(1).await?;
    for id in 1..=2 * BURST {
        busy.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await?;
        busy.kv.txn(txn((0..KEYS_PER_WRITE).map(|n| put(format!("{id}/{n}"), id)))).await?;
    }

    for (heavy, first) in [(Heavy::Sort, 1), (Heavy::Delete, 1), (Heavy::Revoke, 1 + BURST)] {
        let key = format!("{heavy:?}");
        let (before, _) = read(&busy, &key).await?;
        let stall = stall_apply(&cluster)?;
        let mut writes: JoinSet<_> = (first..first + BURST).map(|number| send(busy.clone(), heavy, number)).collect();
        wait_for_queue(&cluster, BURST - 1).await?;

        let mut kv = cluster.client(0).await?.kv;
        let light = txn([put(key.clone(), 0)]);
        writes.spawn(async move { kv.txn(light).await.map(drop) });
        let written =
            eventually("the light write", async || read(&elsewhere, &key).await?.1.context("missing")).await?;
        assert_eq!((written, read(&elsewhere, &key).await?.0), (before + 2, before + 2), "{heavy:?}");

        // The last burst waits until it is rejected. On a slow machine, writes of the others may be too.
        if matches!(heavy, Heavy::Revoke) {
            wait_for_queue(&cluster, 0).await?;
        }
        drop(stall);
        let errors = writes.join_all().await.into_iter().filter_map(Result::err);
        let rejected = errors.filter(|error| error.message() == "etcdserver: too many requests").count() as i64;
        assert_eq!(rejected == BURST - 1, matches!(heavy, Heavy::Revoke));
        assert_eq!(read(&elsewhere, &key).await?.0, before + 1 + BURST - rejected, "a rejected write has no effect");
    }
    Ok(())
}

#[tokio::test]
async fn a_zookeeper_session_keeps_its_order_while_others_pass_it() -> Result<()> {
    const MIN_WAITING: f64 = 5.0;
    const MAX_MULTIS: i32 = 40;
    const OPERATIONS: i32 = 2_000;
    const ESTIMATED_SECONDS_PER_MULTI: f64 = 0.02;
    let (cluster, addresses) = zookeeper::start_cluster(2, &[]).await?;
    let mut light = Session::open(addresses[1]).await?;
    let mut busy = Session::open(addresses[0]).await?;
    busy.succeed(&request::create("/busy", b"", request::PERSISTENT)).await?;

    let stall = stall_apply(&cluster)?;
    let multi = request::multi(Opcode::Multi, &vec![request::set_data("/busy", b"", -1); OPERATIONS as usize]);
    let waiting = || metric(cluster.members[0].client, "conclave_writes_waiting");
    let mut send_after = async |earlier_writes: i32, write| {
        busy.send(&[write]).await?;
        eventually("proposal", async || {
            ensure!(metric(cluster.members[0].client, "etcd_server_proposals_pending")? > f64::from(earlier_writes));
            Ok(())
        })
        .await
    };

    // How many writes get a turn at once depends on the measured round trip between the members.
    let mut multis = 0;
    while waiting()? < MIN_WAITING {
        ensure!(multis < MAX_MULTIS, "expensive writes do not wait");
        send_after(multis, multi.clone()).await?;
        multis += 1;
    }
    send_after(multis, request::set_data("/busy", b"", multis * OPERATIONS)).await?;
    let passed = light.call(&request::create("/light", b"", request::PERSISTENT)).await?;
    let still_waiting = waiting()?;
    drop(stall);

    let mut later = 0;
    for _ in 0..=multis {
        let reply = busy.receive().await?.context("the connection closed")?;
        assert_eq!(reply.code, 0);
        later += i32::from(reply.zxid > passed.zxid);
    }
    assert_eq!(passed.code, 0);
    ensure!(later >= 3 && f64::from(later) >= still_waiting, "it passed {later} of {still_waiting} waiting writes");

    // The mean round trip changes, but was never above the sum.
    let peer = cluster.status(1).await?.header.context("no header")?.member_id;
    let sum = format!("etcd_network_peer_round_trip_time_seconds_sum{{To=\"{peer:x}\"}}");
    let extra_turns = metric(cluster.members[0].client, &sum)? / ESTIMATED_SECONDS_PER_MULTI;
    let earlier = multis + 1 - later;
    ensure!(f64::from(earlier) <= 2.0 + extra_turns, "{earlier} writes came first");
    Ok(())
}

#[tokio::test]
async fn a_zookeeper_write_that_gets_no_turn_keeps_its_connection_and_order() -> Result<()> {
    const OPERATIONS: i32 = 2_000;
    // With peers, a slow round trip could give all these writes their turn at once.
    let (server, address) = zookeeper::start_member(&[]).await?;
    let mut busy = Session::open(address).await?;
    let mut patient = Session::open(address).await?;
    patient.succeed(&request::create("/patient", b"", request::PERSISTENT)).await?;
    let multi = |path| request::multi(Opcode::Multi, &vec![request::set_data(path, b"", -1); OPERATIONS as usize]);
    let at_least = async |name: &str, least: f64| {
        eventually(name, async || {
            let value = metric(server.client, name)?;
            ensure!(value >= least, "{value}");
            Ok(value)
        })
        .await
    };
    let failed = at_least("etcd_server_proposals_failed_total", 0.0).await?;

    let stall = Tracer::attach(&server, "log", "fdatasync,fsync", "delay_exit=600s")?;
    busy.send(&vec![multi("/busy"); 3]).await?;
    at_least("conclave_writes_waiting", 2.0).await?;
    patient.send(&[multi("/patient"), request::set_data("/patient", b"", OPERATIONS)]).await?;
    let waiting = at_least("conclave_writes_waiting", 4.0).await?;
    at_least("etcd_server_proposals_failed_total", failed + waiting).await?;
    drop(stall);

    for _ in 0..2 {
        assert_eq!(patient.receive().await?.context("the connection closed")?.code, 0);
    }
    Ok(())
}
