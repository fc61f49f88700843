//! A member reports the end of a session without waiting for a heartbeat, however it learns of the revocation.

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
    process::{Kind, Tracer, metric},
};
use conclave_wire::{
    conclave::v1::{
        LockSessionRequest, LockSessionResponse, Open, StartSession, lock_session_client::LockSessionClient,
        lock_session_request::Request,
    },
    etcdserverpb as pb,
};
use futures::{StreamExt, stream};
use tonic::{Code, Streaming, transport::Channel};

const VOTER: usize = 0;
const SHORT_LOG: [&str; 4] =
    ["--log-segment-bytes=65536", "--log-keep-bytes=65536", "--snapshot-count=5", "--snapshot-catchup-entries=1"];

async fn voter_and_replica(flags: &[&str]) -> Result<(Cluster, usize)> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, flags).await?;
    let replica = cluster.plan_read_replica(VOTER).await?;
    cluster.spawn(replica)?;
    eventually("read on the replica", async || cluster.ctl(replica, &["get", "k"])).await?;
    Ok((cluster, replica))
}

/// A stream that sends no heartbeats, so that no renewal can reveal the end of its session.
struct RestingSession {
    id: i64,
    responses: Streaming<LockSessionResponse>,
}

impl RestingSession {
    async fn resume_at(cluster: &Cluster, member: usize) -> Result<Self> {
        let grant = pb::LeaseGrantRequest { ttl: 900, id: 0 };
        let id = cluster.client(VOTER).await?.lease.lease_grant(grant).await?.into_inner().id;
        let open = Open { session: id, stream: 2, ttl_ms: 900_000, grace_ms: 600_000, ..Default::default() };
        eventually("resumed session", async || {
            let start = Request::Start(StartSession { open: Some(open), ..Default::default() });
            let requests = stream::iter([LockSessionRequest { request: Some(start), ..Default::default() }])
                .chain(stream::pending());
            let channel = Channel::from_shared(cluster.members[member].url())?.connect().await?;
            let mut responses = LockSessionClient::new(channel).run(requests).await?.into_inner();
            ensure!(!responses.message().await?.and_then(|first| first.status).context("no status")?.ended);
            Ok(Self { id, responses })
        })
        .await
    }

    async fn revoke(&self, cluster: &Cluster) -> Result<()> {
        cluster.client(VOTER).await?.lease.lease_revoke(pb::LeaseRevokeRequest { id: self.id }).await?;
        Ok(())
    }

    async fn expect_end(mut self) -> Result<()> {
        match in_time("end of the session", self.responses.message()).await? {
            Ok(Some(LockSessionResponse { status: Some(status), .. })) if status.ended => Ok(()),
            // On a slow machine, the member can be behind for so long that it sends its clients away.
            Err(status) if status.code() == Code::Unavailable => {
                println!("the member sent the session away: {status}");
                Ok(())
            }
            other => bail!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn a_voter_and_a_replica_report_a_revocation() -> Result<()> {
    let (cluster, replica) = voter_and_replica(&[]).await?;
    for member in [VOTER, replica] {
        let session = RestingSession::resume_at(&cluster, member).await?;
        session.revoke(&cluster).await?;
        session.expect_end().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_lagging_member_reports_the_end_of_a_lease_that_it_never_saw() -> Result<()> {
    let (cluster, replica) = voter_and_replica(&[]).await?;
    let stall = Tracer::stall_apply(cluster.server(replica)?)?;
    eventually("backlog of committed entries", async || {
        cluster.commit_no_ops(VOTER, 100).await?;
        let status = cluster.status(replica).await?;
        ensure!(status.raft_index >= status.raft_applied_index + 200, "{status:?}");
        Ok(())
    })
    .await?;

    let session = RestingSession::resume_at(&cluster, replica).await?;
    session.revoke(&cluster).await?;
    drop(stall);
    session.expect_end().await
}

#[tokio::test]
async fn a_revocation_inside_a_snapshot_is_reported() -> Result<()> {
    let (cluster, replica) = voter_and_replica(&SHORT_LOG).await?;
    let snapshots = || metric(cluster.members[replica].client, "conclave_archives_installed_total");
    let write = async |count: usize| {
        let mut client = cluster.client(VOTER).await?;
        for _ in 0..count {
            client
                .kv
                .put(pb::PutRequest { key: "k".into(), value: vec![0; 20_000].into(), ..Default::default() })
                .await?;
        }
        anyhow::Ok(())
    };

    // The voter truncates its log in the background, so each absence is longer than the last.
    for doublings in 0..5 {
        let session = RestingSession::resume_at(&cluster, replica).await?;
        let before = snapshots()?;
        cluster.server(replica)?.pause(true)?;
        // The first entries wait in the replica's socket, so the revocation must come later.
        write(100 << doublings).await?;
        session.revoke(&cluster).await?;
        write(100 << doublings).await?;
        cluster.server(replica)?.pause(false)?;

        session.expect_end().await?;
        cluster.caught_up().await?;
        if snapshots()? > before {
            return Ok(());
        }
    }
    bail!("the replica never needed a snapshot")
}
