//! Counts the messages and log entries that locks cost, from the metrics of a server that has no other client.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Options, Session, SessionOptions};
use conclave_wire::etcdserverpb as pb;
use tokio::task::JoinSet;

use crate::{
    client::{Client as Stubs, in_time},
    cluster::eventually,
    http1::get,
    process::{Server, metric},
};

/// The first heartbeat is due after 200 s. Any message that is counted is therefore something else.
const RARE_HEARTBEATS: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(900), grace: Duration::from_secs(600), delay: Duration::ZERO };
const IDLE_TIME: Duration = Duration::from_millis(2_500);
const RECEIVED: &str = "grpc_server_msg_received_total";
const SENT: &str = "grpc_server_msg_sent_total";
const LOG_ENTRIES: &str = "etcd_server_proposals_committed_total";

/// The cost of telling a holder that its key was deleted.
#[derive(Debug)]
pub struct Notice {
    /// Messages to and from the holder.
    pub messages: f64,
    /// From sending the deletion until the holder knows.
    pub delay: Duration,
}

/// Returns the requests, other than heartbeats, of a client that holds `locks` locks and does nothing.
///
/// # Errors
/// Fails if a lock is not acquired or is lost.
pub async fn idle_requests(server: &Server, locks: u32) -> Result<f64> {
    let (_, session) = connect(server).await?;
    let mutexes = (0..locks).map(|number| session.mutex(format!("idle/{number}")));
    let acquisitions: JoinSet<_> = mutexes.map(|mutex| async move { mutex.lock().await }).collect();
    let guards = in_time("all locks", acquisitions.join_all()).await?.into_iter().collect::<Result<Vec<_>, _>>()?;

    let before = total(server, RECEIVED)?;
    let mut holders: JoinSet<_> = guards.into_iter().map(|guard| async move { guard.unprotected().await }).collect();
    ensure!(tokio::time::timeout(IDLE_TIME, holders.join_next()).await.is_err(), "an idle lock was lost");
    let requests = total(server, RECEIVED)? - before;

    session.close().await;
    Ok(requests)
}

/// Deletes a holder's key.
///
/// # Errors
/// Fails if the holder does not notice.
pub async fn forced_release(server: &Server) -> Result<Notice> {
    /// The operator's request and its response.
    const DELETION_MESSAGES: f64 = 2.0;
    // The library would add a health check to a slow deletion. The plain stubs send nothing else.
    let mut operator = Stubs::connect(&server.url()).await?;
    let deletion = pb::DeleteRangeRequest { key: "forced/".into(), range_end: "forced0".into(), prev_kv: false };
    let (_, session) = connect(server).await?;
    let guard = session.mutex("forced").lock().await?;
    let all_messages = || anyhow::Ok(total(server, RECEIVED)? + total(server, SENT)?);

    let before = all_messages()?;
    let started = Instant::now();
    operator.kv.delete_range(deletion).await?;
    in_time("notice of the loss", guard.lost()).await?;
    let notice = Notice { delay: started.elapsed(), messages: all_messages()? - before - DELETION_MESSAGES };

    session.close().await;
    Ok(notice)
}

/// Passes a lock through a queue of `waiters`, and returns the log entries per holder, including the one that queues it.
///
/// # Errors
/// Fails if a waiter does not get the lock.
pub async fn entries_per_handover(server: &Server, waiters: u32) -> Result<f64> {
    let (client, session) = connect(server).await?;
    let before = metric(server.client, LOG_ENTRIES)?;
    let first = session.mutex("queue").lock().await?;
    let mutexes = (0..waiters).map(|_| session.mutex("queue"));
    let mut turns: JoinSet<_> = mutexes.map(|mutex| async move { mutex.lock().await?.release().await }).collect();
    eventually("full queue", async || {
        (client.participants("queue", 0).await?.len() > waiters as usize).then_some(()).context("not all have queued")
    })
    .await?;

    first.release().await?;
    while let Some(turn) = in_time("next turn", turns.join_next()).await? {
        turn??;
    }
    let entries = metric(server.client, LOG_ENTRIES)? - before;

    session.close().await;
    Ok(entries / f64::from(waiters + 1))
}

async fn connect(server: &Server) -> Result<(Client, Session)> {
    let client = Options::new([server.url()]).connect().await?;
    let session = Session::begin(&client, RARE_HEARTBEATS).await?;
    Ok((client, session))
}

/// Adds up all series of a metric.
fn total(server: &Server, name: &str) -> Result<f64> {
    let (_, page) = get(server.client, "/metrics")?;
    let values = page.lines().filter(|line| line.starts_with(name)).filter_map(|line| line.rsplit(' ').next());
    let total = values.map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    ensure!(total > 0.0, "{name} counts nothing");
    Ok(total)
}
