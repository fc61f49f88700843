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
    Tracer::stall_apply(cluster.server(0)?)
}

/// Until apply has work, a slow commit would give further writes their turn.
async fn wait_until_apply_is_busy(cluster: &Cluster) -> Result<()> {
    eventually("an unapplied entry", async || {
        let committed = metric(cluster.members[0].client, "etcd_server_proposals_committed_total")?;
        let applied = metric(cluster.members[0].client, "etcd_server_proposals_applied_total")?;
        ensure!(committed > applied, "all {applied} entries are applied");
        Ok(())
    })
    .await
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
        let mut writes = JoinSet::new();
        writes.spawn(send(busy.clone(), heavy, first));
        wait_until_apply_is_busy(&cluster).await?;
        writes.extend((first + 1..first + BURST).map(|number| send(busy.clone(), heavy, number)));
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
    const MULTIS: i32 = 6;
    const OPERATIONS: i32 = 2_000;
    let (cluster, addresses) = zookeeper::start_cluster(2, &[]).await?;
    let mut light = Session::open(addresses[1]).await?;
    let mut busy = Session::open(addresses[0]).await?;
    busy.succeed(&request::create("/busy", b"", request::PERSISTENT)).await?;

    let stall = stall_apply(&cluster)?;
    let multi = request::multi(Opcode::Multi, &vec![request::set_data("/busy", b"", -1); OPERATIONS as usize]);
    busy.send(std::slice::from_ref(&multi)).await?;
    wait_until_apply_is_busy(&cluster).await?;
    busy.send(&vec![multi; MULTIS as usize - 1]).await?;
    busy.send(&[request::set_data("/busy", b"", MULTIS * OPERATIONS)]).await?;
    wait_for_queue(&cluster, MULTIS.into()).await?;
    let passed = light.call(&request::create("/light", b"", request::PERSISTENT)).await?;
    drop(stall);

    let mut earlier = 0;
    for _ in 0..=MULTIS {
        let reply = busy.receive().await?.context("the connection closed")?;
        assert_eq!(reply.code, 0);
        earlier += i32::from(reply.zxid < passed.zxid);
    }
    assert_eq!((passed.code, earlier), (0, 1));
    Ok(())
}

#[tokio::test]
async fn a_zookeeper_write_that_gets_no_turn_keeps_its_connection_and_order() -> Result<()> {
    const OPERATIONS: i32 = 2_000;
    let (cluster, addresses) = zookeeper::start_cluster(2, &[]).await?;
    let mut busy = Session::open(addresses[0]).await?;
    let mut patient = Session::open(addresses[0]).await?;
    patient.succeed(&request::create("/patient", b"", request::PERSISTENT)).await?;
    let multi = |path| request::multi(Opcode::Multi, &vec![request::set_data(path, b"", -1); OPERATIONS as usize]);
    let at_least = async |name: &str, least: f64| {
        eventually(name, async || {
            let value = metric(cluster.members[0].client, name)?;
            ensure!(value >= least, "{value}");
            Ok(value)
        })
        .await
    };
    let failed = at_least("etcd_server_proposals_failed_total", 0.0).await?;

    let stall = stall_apply(&cluster)?;
    busy.send(&[multi("/busy")]).await?;
    wait_until_apply_is_busy(&cluster).await?;
    busy.send(&vec![multi("/busy"); 2]).await?;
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
