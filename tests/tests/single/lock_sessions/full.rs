//! A member whose renewals are late turns new sessions away, and keeps those that it has. Clients try the other
//! members then.

use std::{cell::Cell, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{Client, Error, Options, Session, status::is_quota_error};
use conclave_state::session::MIN_SESSIONS;
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually, eventually_within},
    delay::delay,
    drop_in::Started,
    etcdctl::Bare,
    process::{Kind, Server, SlowDisk, conclavectl, metric, run_to_end},
};
use conclave_wire::conclave::v1::{
    Beat, LockSessionRequest, LockSessionResponse, Open, StartSession, lock_session_client::LockSessionClient,
    lock_session_request::Request,
};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tonic::{Streaming, transport::Channel};

use super::{LONG, start};

const LOAD: &str = "conclave_session_load_ratio";
const REFUSED: &str = "conclave_sessions_refused_total";
const REFUSAL: &str = "renewals are late";

/// This many sessions send heartbeats. The others only fill the member.
const RENEWING: u32 = 400;
const RENEWING_TTL_MS: i64 = 24_000;
const RESTING_TTL_MS: i64 = 900_000;
/// A member expects a heartbeat within a third of the TTL. It cannot tell a late one from one that it read late.
const LATE_INTERVAL: Duration = Duration::from_secs(9);
const PUNCTUAL_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than a renewal may take.
const SLOW_SYNC: Duration = Duration::from_millis(800);
const TIMEOUT: Duration = Duration::from_secs(120);

struct Stream {
    session: i64,
    requests: mpsc::UnboundedSender<Request>,
    responses: Streaming<LockSessionResponse>,
}

impl Stream {
    /// Resumes `session`, or creates one if that is 0.
    async fn open(channel: &Channel, session: i64, ttl_ms: i64) -> Result<Self> {
        let open =
            Open { session, stream: if session == 0 { 1 } else { 2 }, ttl_ms, grace_ms: ttl_ms, ..Default::default() };
        let (requests, mut receiver) = mpsc::unbounded_channel();
        requests.send(Request::Start(StartSession { open: Some(open), ..Default::default() }))?;
        let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx))
            .map(|request| LockSessionRequest { request: Some(request), ..Default::default() });
        let responses = LockSessionClient::new(channel.clone()).run(messages).await?.into_inner();

        let mut stream = Self { session, requests, responses };
        stream.expect_alive().await?;
        Ok(stream)
    }

    async fn open_many(channel: &Channel, count: u64, ttl_ms: i64) -> Result<Vec<Self>> {
        stream::iter(0..count).map(|_| Self::open(channel, 0, ttl_ms)).buffer_unordered(100).try_collect().await
    }

    async fn expect_alive(&mut self) -> Result<()> {
        let response = in_time("status", self.responses.message()).await??.context("the stream ended")?;
        let status = response.status.context("no status")?;
        ensure!(!status.ended, "an accepted session was lost");
        self.session = status.session;
        Ok(())
    }
}

/// Spreads the heartbeats of `streams` evenly over each interval. Returns only if a session is lost.
async fn send_heartbeats(streams: &mut [Stream], interval: &Cell<Duration>) -> Result<()> {
    loop {
        let mut ticker = tokio::time::interval(interval.get() / RENEWING);
        for stream in streams.iter() {
            ticker.tick().await;
            stream.requests.send(Request::Beat(Beat { number: 1 }))?;
        }
        for stream in streams.iter_mut() {
            stream.expect_alive().await?;
        }
    }
}

async fn until_refused(client: &Client) -> Result<()> {
    eventually_within(TIMEOUT, "refusal", async || match Session::begin(client, LONG).await {
        Err(Error::Refused { text, .. }) if text.contains(REFUSAL) && is_quota_error(&text) => Ok(()),
        other => bail!("{other:?}"),
    })
    .await
}

async fn fill_and_relieve(
    server: &Server,
    client: &Client,
    channel: &Channel,
    interval: &Cell<Duration>,
) -> Result<()> {
    delay(LATE_INTERVAL * 3 / 2, "renewals are late from the second round on").await;
    assert_eq!(metric(server.client, LOAD)?, 0.0, "few sessions are not the load");
    let resting = Stream::open_many(channel, MIN_SESSIONS - u64::from(RENEWING), RESTING_TTL_MS).await?;
    assert_eq!(metric(server.client, REFUSED)?, 0.0);

    until_refused(client).await?;
    let ctl = Bare::conclavectl(server.client)?;
    eventually("refused command, and a resumed session", async || {
        let output = ctl.run(&["lock", "job", "true"], "")?;
        ensure!(!output.success && output.errors.concat().contains(REFUSAL), "{:?}", output.errors);
        Stream::open(channel, resting[0].session, RESTING_TTL_MS).await?;
        ensure!(metric(server.client, LOAD)? >= 1.0);
        Ok(())
    })
    .await?;

    // A worker waits until the member accepts sessions again.
    let refused = metric(server.client, REFUSED)?;
    let worker = client.with_session(LONG, |_| async { Ok::<_, Error>(()) });
    let relief = async {
        delay(Duration::from_secs(2), "the worker must meet the refusal").await;
        interval.set(PUNCTUAL_INTERVAL);
    };
    tokio::join!(tokio::time::timeout(TIMEOUT, worker), relief).0??;
    let attempts = metric(server.client, REFUSED)? - refused;
    ensure!(attempts < 60.0, "{attempts} attempts");
    Ok(())
}

#[tokio::test]
async fn a_full_member_refuses_only_new_sessions_until_renewals_are_punctual() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let mut renewing = Stream::open_many(&channel, RENEWING.into(), RENEWING_TTL_MS).await?;
    let interval = Cell::new(LATE_INTERVAL);

    tokio::select! {
        lost = send_heartbeats(&mut renewing, &interval) => lost,
        outcome = fill_and_relieve(&server, &client, &channel, &interval) => outcome,
    }
}

async fn open_on_a_slow_disk(server: &Server, channel: &Channel) -> Result<()> {
    let _resting = Stream::open_many(channel, MIN_SESSIONS, RESTING_TTL_MS).await?;
    let _slow = SlowDisk::of(server, SLOW_SYNC)?;

    // Each new session is a write, so the disk stays busy for several rounds of renewals.
    let mut highest_load: f64 = 0.0;
    for _ in 0..20 {
        Stream::open(channel, 0, RESTING_TTL_MS).await?;
        highest_load = highest_load.max(metric(server.client, LOAD)?);
    }
    ensure!(highest_load > 0.0, "the member must have measured its renewals");
    assert_eq!(metric(server.client, REFUSED)?, 0.0);
    Ok(())
}

#[tokio::test]
async fn a_slow_disk_refuses_no_session() -> Result<()> {
    let (server, _) = start(&[]).await?;
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let mut renewing = Stream::open_many(&channel, RENEWING.into(), RENEWING_TTL_MS).await?;
    let interval = Cell::new(PUNCTUAL_INTERVAL);

    tokio::select! {
        lost = send_heartbeats(&mut renewing, &interval) => lost,
        outcome = open_on_a_slow_disk(&server, &channel) => outcome,
    }
}

#[tokio::test]
async fn a_refused_session_is_opened_at_another_member() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 0)?;
    for (member, limit) in cluster.members.iter_mut().zip([1, 1, 100]) {
        member.flags.push(format!("--max-leases={limit}"));
    }
    cluster.start_members(&[0, 1, 2])?;
    let urls = cluster.urls();
    let full = Options::new(&urls[..2]).connect().await?;
    full.grant_lease(TIMEOUT * 10).await?;
    cluster.wait_converged().await?;

    eventually("a refusal by both members", async || {
        let refusal = Session::begin(&full, LONG).await.err().context("a session was opened")?;
        ensure!(matches!(&refusal, Error::Refused { text, .. } if is_quota_error(text)), "{refusal:?}");
        Ok(())
    })
    .await?;

    let client = Options::new(&urls).connect().await?;
    Session::begin(&client, LONG).await?.mutex("library").lock().await?.release().await?;
    let endpoints = format!("--endpoints={}", urls.join(","));
    let mut command = Command::new(conclavectl()?);
    command.args([&endpoints, "lock", "command", "true"]);
    let ended = run_to_end(command)?;
    ensure!(ended.status.success(), "{ended:?}");
    Ok(())
}

#[tokio::test]
async fn a_waiter_says_why_it_has_no_session() -> Result<()> {
    let (mut server, client) = start(&[]).await?;
    let _guard = Session::begin(&client, LONG).await?.mutex("job").lock().await?;
    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &server.url(), "lock", "job", "--ttl=3", "true"]);
    let mut waiter = Started::new(command)?;
    waiter.until("Waiting for")?;

    server.kill()?;
    waiter.until("session expired; reconnecting")?;
    let warning = waiter.until("; reconnecting")?;
    ensure!(warning.contains(&server.client.to_string()), "{warning}");
    Ok(())
}
