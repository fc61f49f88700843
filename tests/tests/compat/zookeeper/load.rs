//! Pipelines, bursts and shortages of memory.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Tracer, metric},
    zookeeper::{
        LONG_SESSIONS, Reply, Session,
        request::{self, EPHEMERAL, PERSISTENT, Request},
        start_member,
    },
};
use conclave_zookeeper::codec::{EVENT_XID, Opcode, PING_XID};
use futures::future::try_join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const SMALL_BUDGET: &str = "--max-client-memory-bytes=33554432";
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
const STAT_BYTES: usize = 68;

fn random_request(rng: &mut ChaCha8Rng) -> Request {
    let path = ["/a", "/a/b", "/a/c", "/a/c/d", "/a-b"][rng.random_range(0..5)];
    let data = vec![rng.random(); if rng.random_ratio(1, 40) { 40_000 } else { rng.random_range(500..525) }];
    let watch = rng.random();
    match rng.random_range(0..16) {
        0..3 => request::create(path, &data, if path.ends_with('b') { EPHEMERAL } else { PERSISTENT }),
        3..5 => request::set_data(path, &data, -1),
        5..7 => Request::new(Opcode::Delete, |out| out.string(path).i32(-1)),
        7 => request::read(Opcode::GetData, path, watch),
        8 => request::read(Opcode::Exists, path, watch),
        9 => request::read(Opcode::GetChildren, path, watch),
        10 => request::multi(Opcode::MultiRead, &[request::read(Opcode::GetChildren, "/", false)]),
        11 => Request::new(Opcode::GetAllChildrenNumber, |out| out.string(if watch { "/" } else { path })),
        12 => Request::new(if watch { Opcode::GetEphemerals } else { Opcode::Sync }, |out| out.string("/")),
        13 if watch => Request::new(Opcode::AddWatch, |out| out.string(path).i32(rng.random_range(0..2))),
        _ => Request::new(Opcode::RemoveWatches, |out| out.string(path).i32(3)),
    }
}

/// Sends the requests to a new member, `window` at a time. Returns its replies and events.
async fn transcript(requests: &[Request], window: usize) -> Result<Vec<Reply>> {
    let (_server, address) = start_member(&[LONG_SESSIONS]).await?;
    let mut session = Session::open(address).await?;
    let mut frames = Vec::new();
    for batch in requests.chunks(window) {
        session.send(batch).await?;
        let mut unanswered = batch.iter().peekable();
        while unanswered.peek().is_some() {
            let mut frame = session.receive().await?.context("the connection closed")?;
            let opcode = unanswered.next_if(|_| frame.xid != EVENT_XID).map(|request| request.opcode);
            if frame.code == 0 && matches!(opcode, Some(Opcode::GetData | Opcode::SetData | Opcode::Exists)) {
                // The two times follow two zxids.
                let stat = frame.body.len() - STAT_BYTES;
                frame.body[stat + 16..stat + 32].fill(0);
            }
            frames.push(frame);
        }
    }
    Ok(frames)
}

#[tokio::test]
async fn a_mixed_pipeline_equals_one_request_at_a_time() -> Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let requests: Vec<_> = (0..2_000).map(|_| random_request(&mut rng)).collect();
    let expected = transcript(&requests, 1).await?;
    let found = transcript(&requests, 100).await?;

    assert!(expected.len() > requests.len() + 100, "too few watches fired");
    assert_eq!(found.iter().zip(&expected).find(|(found, expected)| found != expected), None);
    Ok(())
}

#[tokio::test]
async fn writes_share_log_syncs_although_reads_are_between_them() -> Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let requests: Vec<_> = (0..200).map(|_| random_request(&mut rng)).collect();
    let is_write = |request: &&Request| matches!(request.opcode, Opcode::Create | Opcode::SetData | Opcode::Delete);
    let writes = requests.iter().filter(is_write).count() as f64;
    let (server, address) = start_member(&[LONG_SESSIONS]).await?;
    let mut session = Session::open(address).await?;
    let syncs_before = metric(server.client, SYNCS)?;

    // A fast disk could otherwise finish each sync before the next write is proposed.
    let stall = Tracer::attach(&server, "log", "fdatasync,fsync", "delay_exit=600s")?;
    session.send(&requests).await?;
    eventually("proposals for all writes", async || {
        let pending = metric(server.client, "etcd_server_proposals_pending")?;
        ensure!(pending >= writes, "{pending} of {writes}");
        Ok(())
    })
    .await?;
    drop(stall);

    while session.receive().await?.context("the connection closed")?.xid != i32::try_from(requests.len())? {}
    let syncs = metric(server.client, SYNCS)? - syncs_before;
    assert!(syncs < writes / 3.0, "{syncs} syncs for {writes} writes");
    Ok(())
}

#[tokio::test]
async fn bursts_above_the_memory_budget_disconnect_no_client() -> Result<()> {
    let (_server, address) = start_member(&[SMALL_BUDGET, LONG_SESSIONS]).await?;
    let client = async |number: u8| {
        let mut session = Session::open(address).await?;
        let path = format!("/n{number}");
        let data = vec![number; 900_000];
        session.succeed(&request::create(&path, &data, PERSISTENT)).await?;

        let read = request::read(Opcode::GetData, &path, false);
        ensure!(session.succeed(&read).await?[4..].starts_with(&data));
        ensure!(session.succeed(&request::multi(Opcode::MultiRead, &vec![read; 6])).await?.len() > 6 * data.len());
        anyhow::Ok(())
    };
    try_join_all((0..24).map(client)).await?;

    // These take more than half of the memory for watches.
    let paths: Vec<_> = (0..30_000).map(|number| format!("/w{number}")).collect();
    let watches =
        Request::new(Opcode::SetWatches, |out| out.i64(0).i32(0).list(&paths, |out, path| out.string(path)).i32(0));
    Session::open(address).await?.succeed(&watches).await.map(drop)
}

#[tokio::test]
async fn a_stalled_client_gives_way_to_one_that_waits_and_pings() -> Result<()> {
    let (server, address) = start_member(&[SMALL_BUDGET, LONG_SESSIONS]).await?;
    let mut sessions = [Session::open(address).await?, Session::open(address).await?];
    sessions[0].succeed(&request::create("/large", &vec![1; 1_000_000], PERSISTENT)).await?;
    let read = request::multi(Opcode::MultiRead, &vec![request::read(Opcode::GetData, "/large", false); 14]);
    let requests = [read, request::empty(Opcode::Ping)];

    // The member finds both reads at once, so the stall and the wait begin together. Either may get the memory.
    server.pause(true)?;
    for session in &mut sessions {
        session.send(&requests).await?;
    }
    server.pause(false)?;

    // Neither client reads its reply until both replies have begun.
    let mut pings_ahead = [0; 2];
    for (session, pings) in sessions.iter_mut().zip(&mut pings_ahead) {
        while session.peek_xid().await? == PING_XID {
            session.receive().await?;
            *pings += 1;
        }
    }

    let replies = [sessions[0].receive().await?, sessions[1].receive().await?];
    let stalled = replies.iter().position(Option::is_none).context("no connection was closed")?;
    let waiting = 1 - stalled;
    assert_eq!(pings_ahead[waiting], 1);
    assert!(replies[waiting].as_ref().context("no reply to the read")?.body.len() > 14_000_000);
    Ok(())
}
