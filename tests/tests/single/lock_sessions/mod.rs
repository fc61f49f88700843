//! `conclave.v1.LockSession`: its protocol, permissions and costs, and the commands that use it.

mod commands;
mod full;
mod protocol;
mod rights;
mod shared_heartbeats;

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_client::{Client, Error, Options, Session, SessionOptions};
use conclave_tests::{
    cluster::eventually,
    lock_costs,
    process::{self, Kind, Server, metric},
};

/// Outlasts every timeout, so that expiry cannot hide a leaked key.
const LONG: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(900), grace: Duration::from_secs(600), delay: Duration::ZERO };

async fn start(flags: &[&str]) -> Result<(Server, Client)> {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let server = Server::start(Kind::Conclave, &process::Options { flags, ..Default::default() })?;
    let client = Options::new([server.url()]).connect().await?;
    Ok((server, client))
}

async fn until_queue_has(client: &Client, name: &str, keys: usize) -> Result<()> {
    eventually("queue of the expected length", async || {
        let queue = client.participants(name, 0).await?;
        ensure!(queue.len() == keys, "{name}: {queue:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_idle_holder_sends_only_heartbeats_and_a_loss_is_one_message() -> Result<()> {
    let (server, _) = start(&[]).await?;
    assert_eq!(lock_costs::idle_requests(&server, 1_000).await?, 0.0);
    assert_eq!(lock_costs::forced_release(&server).await?.messages, 1.0);
    Ok(())
}

#[tokio::test]
async fn a_handover_costs_at_most_two_log_entries() -> Result<()> {
    let (server, _) = start(&[]).await?;
    for waiters in [10, 1_000] {
        let entries = lock_costs::entries_per_handover(&server, waiters).await?;
        ensure!((1.0..=2.0).contains(&entries), "{entries} entries with {waiters} waiters");
    }
    Ok(())
}

#[tokio::test]
async fn a_release_shares_its_log_entry_with_the_next_acquisition_and_is_timed() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let mutex = Session::begin(&client, LONG).await?.mutex("a");
    let mut guard = mutex.lock().await?;
    let mut shared = 0;
    for _ in 0..100 {
        let previous = guard.token();
        drop(guard);
        guard = mutex.lock().await?;
        shared += u32::from(guard.token() == previous + 1);
    }
    // A member never delays a release for this, so the scheduler of a busy machine can part a pair.
    ensure!(shared > 50, "only {shared} of 100 releases shared their entry");

    guard.release().await?;
    assert_eq!(metric(server.client, "conclave_lock_wait_seconds_count")?, 101.0);
    assert_eq!(metric(server.client, "conclave_lock_hold_seconds_count")?, 101.0);
    Ok(())
}

#[tokio::test]
async fn a_request_over_a_limit_costs_no_other_lock() -> Result<()> {
    let (_server, client) = start(&[]).await?;
    let session = Session::begin(&client, LONG).await?;
    let campaign = async |name: usize, bytes: usize| session.election(name.to_string()).campaign(vec![0; bytes]).await;
    let is_refused = |error, cause| matches!(error, Some(Error::Refused { text, .. }) if text.contains(cause));

    let mut leaders = vec![campaign(0, 0).await?];
    for bytes in [1_800_000, 5_000_000] {
        ensure!(is_refused(campaign(1, bytes).await.err(), "too large"));
    }
    for name in 1..12 {
        leaders.push(campaign(name, 700_000).await?);
    }
    ensure!(is_refused(campaign(12, 700_000).await.err(), "use more sessions"));

    for leader in leaders {
        leader.resign().await?;
    }
    Ok(campaign(12, 700_000).await?.resign().await?)
}
