//! One heartbeat serves all sessions of a connection, and no others.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Session, SessionOptions, State};
use conclave_tests::{client::in_time, cluster::eventually, delay::delay, http1::get, process::Server};
use conclave_wire::conclave::v1::{
    AcquireLock, Beat, LockEvent, LockSessionRequest, LockSessionResponse, MAX_OTHERS, Open, SessionStream,
    StartSession, lock_event, lock_session_client::LockSessionClient, lock_session_request::Request,
};
use futures::future::try_join_all;
use tokio::sync::mpsc;
use tonic::{Streaming, transport::Channel};

use super::{
    rights::{add_users, token_of},
    start,
};

fn session_messages(server: &Server) -> Result<u64> {
    let metrics = get(server.client, "/metrics")?.1;
    let line = metrics.lines().find(|line| line.starts_with(r#"grpc_server_msg_received_total{grpc_method="Run""#));
    Ok(line.and_then(|line| line.rsplit(' ').next()).context("no such metric")?.parse()?)
}

#[tokio::test]
async fn many_sessions_send_the_heartbeats_of_one() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let options = SessionOptions::default();
    let sessions = try_join_all((0..50).map(|_| Session::begin(&client, options))).await?;
    delay(options.ttl, "only renewals keep the sessions alive for longer").await;

    eventually("joined heartbeats", async || {
        let before = session_messages(&server)?;
        delay(Duration::from_secs(2), "one session sends five heartbeats in this time").await;
        let sent = session_messages(&server)? - before;
        ensure!((1..=7).contains(&sent), "{sent} heartbeats");
        Ok(())
    })
    .await?;
    ensure!(sessions.iter().all(|session| session.state() == State::Alive));

    client.revoke_lease(sessions[7].id()).await?;
    in_time("the end of a revoked session", sessions[7].ended()).await
}

struct Stream {
    name: SessionStream,
    requests: mpsc::UnboundedSender<LockSessionRequest>,
    responses: Streaming<LockSessionResponse>,
}

impl Stream {
    async fn open(channel: &Channel) -> Result<Self> {
        Self::open_as(channel, None).await
    }

    async fn open_as(channel: &Channel, user: Option<&str>) -> Result<Self> {
        let open = Open { stream: 1, ttl_ms: 900_000, grace_ms: 600_000, ..Default::default() };
        Self::open_with(channel, user, open).await
    }

    async fn open_with(channel: &Channel, user: Option<&str>, open: Open) -> Result<Self> {
        let start = Request::Start(StartSession { open: Some(open), ..Default::default() });
        let (requests, mut receiver) = mpsc::unbounded_channel();
        requests.send(LockSessionRequest { request: Some(start), others: Vec::new() })?;

        let mut messages = tonic::Request::new(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        if let Some(user) = user {
            messages.metadata_mut().insert("token", token_of(channel, user).await?.parse()?);
        }
        let mut responses = LockSessionClient::new(channel.clone()).run(messages).await?.into_inner();
        let session = responses.message().await?.and_then(|first| first.status).context("no status")?.session;
        Ok(Self { name: SessionStream { session, stream: 1 }, requests, responses })
    }

    async fn wait_for_event(&mut self, state: lock_event::State) -> Result<LockEvent> {
        in_time("lock event", async {
            loop {
                let response = self.responses.message().await?.context("the stream ended")?;
                if let Some(event) = response.events.into_iter().find(|event| event.state() == state) {
                    return Ok(event);
                }
            }
        })
        .await?
    }

    async fn promises_for(&mut self, others: &[SessionStream]) -> Result<Vec<i64>> {
        let request = Some(Request::Beat(Beat { number: 1 }));
        self.requests.send(LockSessionRequest { request, others: others.to_vec() })?;
        Ok(in_time("response", self.responses.message()).await??.context("the stream ended")?.others_safe_ms)
    }
}

#[tokio::test]
async fn a_heartbeat_counts_only_for_open_streams_of_its_connection() -> Result<()> {
    let (server, _) = start(&[]).await?;
    let endpoint = Channel::from_shared(server.url())?;
    let channel = endpoint.connect().await?;
    let mut sender = Stream::open(&channel).await?;
    let neighbour = Stream::open(&channel).await?;
    let name = neighbour.name;
    assert_eq!(sender.promises_for(&[SessionStream { stream: 2, ..name }, name]).await?, [0, 600_000]);

    // Some of these connections share the sender's thread.
    for _ in 0..2 * std::thread::available_parallelism()?.get() {
        let stranger = Stream::open(&endpoint.connect().await?).await?;
        assert_eq!(sender.promises_for(&[stranger.name]).await?, [0]);
    }

    drop(neighbour);
    eventually("the end of the promises", async || {
        ensure!(Stream::open(&channel).await?.promises_for(&[name]).await? == [0]);
        Ok(())
    })
    .await?;

    let refusal = sender.promises_for(&[name; MAX_OTHERS + 1]).await.err().context("too many were accepted")?;
    ensure!(refusal.to_string().contains("at most 256"), "{refusal}");
    Ok(())
}

#[tokio::test]
async fn a_session_ends_with_its_last_promise_unless_it_only_waits() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let open = async |ends_with_promise, name: &'static str, state| {
        let open = Open { stream: 1, ttl_ms: 900_000, grace_ms: 3_000, ends_with_promise, ..Default::default() };
        let mut stream = Stream::open_with(&channel, None, open).await?;
        let acquire = Request::Acquire(AcquireLock { id: 1, name: name.into(), ..Default::default() });
        stream.requests.send(LockSessionRequest { request: Some(acquire), others: Vec::new() })?;
        stream.wait_for_event(state).await.map(|_| stream)
    };
    let mut sender = Stream::open(&channel).await?;
    let ordinary = open(false, "a", lock_event::State::Held).await?;
    let standby = open(true, "a", lock_event::State::Waiting).await?;
    let named = open(true, "b", lock_event::State::Held).await?;
    // This one opens last, so the others would end before it.
    let mut silent = open(true, "c", lock_event::State::Held).await?;

    let exists = async |stream: &Stream| anyhow::Ok(client.lease_time_to_live(stream.name.session).await?.is_some());
    in_time("the end of the silent session", async {
        while exists(&silent).await? {
            ensure!(sender.promises_for(&[named.name]).await? == [3_000]);
            delay(Duration::from_millis(100), "the heartbeat interval").await;
        }
        Ok(())
    })
    .await??;
    ensure!(exists(&ordinary).await? && exists(&standby).await? && exists(&named).await?);
    let ending = silent.responses.message().await.err().context("the stream continues")?;
    ensure!(ending.message().contains("no heartbeat arrived"), "{ending}");
    Ok(())
}

#[tokio::test]
async fn a_heartbeat_does_not_count_for_another_user() -> Result<()> {
    let (server, client) = start(&[]).await?;
    add_users(&client, &["billing", "search"]).await?;
    client.admin().enable_auth().await?;

    let channel = Channel::from_shared(server.url())?.connect().await?;
    let mut sender = Stream::open_as(&channel, Some("billing")).await?;
    let same_user = Stream::open_as(&channel, Some("billing")).await?;
    let other_user = Stream::open_as(&channel, Some("search")).await?;
    assert_eq!(sender.promises_for(&[same_user.name, other_user.name]).await?, [600_000, 0]);
    Ok(())
}

#[tokio::test]
async fn no_promise_on_another_stream_can_overtake_the_report_of_a_lost_lock() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let channel = Channel::from_shared(server.url())?.connect().await?;
    let mut sender = Stream::open(&channel).await?;
    let mut holder = Stream::open(&channel).await?;
    let acquire = Request::Acquire(AcquireLock { id: 1, name: "jobs".into(), ..Default::default() });
    holder.requests.send(LockSessionRequest { request: Some(acquire), others: Vec::new() })?;
    let held = holder.wait_for_event(lock_event::State::Held).await?;
    assert_eq!(sender.promises_for(&[holder.name]).await?, [600_000]);

    client.delete(&Keys::one(held.key)).await?;
    holder.wait_for_event(lock_event::State::Lost).await?;
    assert_eq!(sender.promises_for(&[holder.name]).await?, [0]);

    holder.promises_for(&[]).await?;
    assert_eq!(sender.promises_for(&[holder.name]).await?, [600_000]);
    Ok(())
}

#[tokio::test]
async fn other_streams_cannot_keep_a_session_whose_client_does_not_read_of_its_lost_lock() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let channel = Channel::from_shared(server.url())?.initial_stream_window_size(256).connect().await?;
    let mut sender = Stream::open(&channel).await?;
    let open = Open { stream: 1, ttl_ms: 2_000, ..Default::default() };
    let mut holder = Stream::open_with(&channel, None, open).await?;
    let acquire = Request::Acquire(AcquireLock { id: 1, name: "jobs".into(), ..Default::default() });
    holder.requests.send(LockSessionRequest { request: Some(acquire), others: Vec::new() })?;
    let held = holder.wait_for_event(lock_event::State::Held).await?;

    // The unread responses fill the stream's window.
    for number in 1..=50 {
        holder
            .requests
            .send(LockSessionRequest { request: Some(Request::Beat(Beat { number })), others: Vec::new() })?;
    }
    sender.promises_for(&[holder.name]).await?;
    client.delete(&Keys::one(held.key)).await?;

    in_time("the end of the session", async {
        while client.lease_time_to_live(holder.name.session).await?.is_some() {
            sender.promises_for(&[holder.name]).await?;
            delay(Duration::from_millis(100), "the heartbeat interval").await;
        }
        Ok(())
    })
    .await?
}
