//! Drives several streams of one session by hand. An old stream stays open, as on a member that was paused or cut off.

use anyhow::{Context, Result, ensure};
use conclave_client::Keys;
use conclave_tests::{client::in_time, process::Server};
use conclave_wire::conclave::v1::{
    AcquireLock, LockEvent, LockSessionRequest, LockSessionResponse, Open, ReleaseLock, StartSession,
    lock_event::State, lock_session_client::LockSessionClient, lock_session_request::Request,
};
use futures::future::try_join_all;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming, transport::Channel};

use super::{start, until_queue_has};

struct Stream {
    requests: mpsc::UnboundedSender<LockSessionRequest>,
    responses: Streaming<LockSessionResponse>,
}

fn start_request(session: i64, stream: u64, resumed: u32) -> Request {
    let open = Open { session, stream, ttl_ms: 900_000, grace_ms: 600_000, ..Default::default() };
    Request::Start(StartSession { open: Some(open), key_prefix: "team/".into(), resumed, process: None })
}

fn lock(id: u64, name: &'static str) -> AcquireLock {
    AcquireLock { id, name: name.into(), ..Default::default() }
}

fn resumed(name: &'static str, last: &LockEvent) -> Request {
    Request::Acquire(AcquireLock { last: Some(last.clone()), ..lock(last.id, name) })
}

fn release(id: u64) -> Request {
    Request::Release(ReleaseLock { id, writes_completed: true })
}

impl Stream {
    async fn open(server: &Server, first: Vec<Request>) -> Result<Self> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        for request in first {
            requests.send(LockSessionRequest { request: Some(request), ..Default::default() })?;
        }
        let mut client = LockSessionClient::new(Channel::from_shared(server.url())?.connect().await?);
        let responses = client.run(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx))).await?.into_inner();
        Ok(Self { requests, responses })
    }

    async fn of_new_session(server: &Server) -> Result<(Self, i64)> {
        let mut stream = Self::open(server, vec![start_request(0, 1, 0)]).await?;
        let session = stream.next().await?.status.context("no status")?.session;
        Ok((stream, session))
    }

    fn send(&self, request: Request) -> Result<()> {
        Ok(self.requests.send(LockSessionRequest { request: Some(request), ..Default::default() })?)
    }

    async fn next(&mut self) -> Result<LockSessionResponse> {
        in_time("response", self.responses.message()).await??.context("the stream ended")
    }

    /// Checks the next event of one acquisition.
    async fn expect(&mut self, id: u64, state: State) -> Result<LockEvent> {
        loop {
            if let Some(event) = self.next().await?.events.into_iter().find(|event| event.id == id) {
                ensure!(event.state() == state, "expected {state:?}: {event:?}");
                return Ok(event);
            }
        }
    }

    async fn acquire(&mut self, request: AcquireLock, state: State) -> Result<LockEvent> {
        let id = request.id;
        self.send(Request::Acquire(request))?;
        self.expect(id, state).await
    }
}

#[tokio::test]
async fn a_resumed_stream_keeps_the_listed_locks_and_releases_the_rest() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let (mut old, session) = Stream::of_new_session(&server).await?;
    let held = old.acquire(lock(1, "a"), State::Held).await?;
    let waiting = old.acquire(lock(2, "a"), State::Waiting).await?;
    let forced = old.acquire(lock(3, "forced"), State::Held).await?;
    old.acquire(lock(4, "unwanted"), State::Held).await?;
    assert_eq!(held.key, format!("a/{session:x}/100000001"));
    client.delete(&Keys::prefix("team/forced/")).await?;

    let table =
        vec![start_request(session, 2, 3), resumed("a", &held), resumed("a", &waiting), resumed("forced", &forced)];
    let mut new = Stream::open(&server, [table, vec![release(4)]].concat()).await?;
    let first = new.next().await?;
    ensure!(matches!(&first.events[..], [lost] if lost.id == 3 && lost.state() == State::Lost), "{first:?}");
    new.expect(4, State::Released).await?;
    ensure!(client.leader("team/unwanted").await?.is_none());

    new.send(release(1))?;
    assert_eq!(new.expect(2, State::Held).await?.token, waiting.token);
    Ok(())
}

#[tokio::test]
async fn a_replaced_stream_neither_leaks_nor_deletes_a_key() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let (mut first, session) = Stream::of_new_session(&server).await?;
    let mut third = Stream::open(&server, vec![start_request(session, 3, 0)]).await?;
    let held = third.acquire(lock(1, "a"), State::Held).await?;

    first.acquire(lock(1, "a"), State::Waiting).await?;
    until_queue_has(&client, "team/a", 1).await?;

    // The confirmation follows this stream's sweep.
    let mut second = Stream::open(&server, vec![start_request(session, 2, 0), release(9)]).await?;
    second.expect(9, State::Released).await?;
    assert_eq!(client.leader("team/a").await?.map(|kv| kv.create_revision), Some(held.token));
    Ok(())
}

/// A member finds the put in its change log. If that has too many changes, it looks at the keys of every session.
#[tokio::test]
async fn a_key_that_a_replaced_stream_writes_after_the_first_sweep_is_deleted() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let (mut old, session) = Stream::of_new_session(&server).await?;
    let mut new = Stream::open(&server, vec![start_request(session, 2, 0), release(9)]).await?;
    new.expect(9, State::Released).await?;

    for (id, earlier_puts) in [(1, 0), (2, 100)] {
        try_join_all((0..earlier_puts).map(|_| client.put("other", vec![0; 2_000]))).await?;
        old.acquire(lock(id, "a"), State::Held).await?;
        until_queue_has(&client, "team/a", 0).await?;
    }
    Ok(())
}

#[tokio::test]
async fn cancelled_acquisitions_never_make_a_later_one_busy() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let (mut stream, _) = Stream::of_new_session(&server).await?;
    for id in 1..=200 {
        stream.send(Request::Acquire(lock(id, "a")))?;
        stream.send(release(id))?;
    }
    stream.acquire(AcquireLock { no_wait: true, ..lock(201, "a") }, State::Held).await?;
    stream.acquire(AcquireLock { no_wait: true, ..lock(202, "a") }, State::Busy).await?;
    assert_eq!(client.participants("team/a", 0).await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn misuse_is_rejected() -> Result<()> {
    let (server, _) = start(&[]).await?;
    let acquire = |id| Request::Acquire(lock(id, "misused"));
    for requests in [
        vec![acquire(1)],
        vec![start_request(0, 0, 0)],
        vec![start_request(0, 1 << 32, 0)],
        vec![start_request(0, 1, 1), release(1)],
        vec![start_request(0, 1, 0), start_request(0, 1, 0)],
        vec![start_request(0, 1, 0), acquire(0)],
        vec![start_request(0, 1, 0), acquire(1), acquire(1)],
    ] {
        let read_to_end = async || -> Result<()> {
            let mut stream = Stream::open(&server, requests.clone()).await?;
            loop {
                stream.next().await?;
            }
        };
        let status: Status = read_to_end().await.err().context("no error")?.downcast()?;
        assert_eq!(status.code(), Code::InvalidArgument, "{requests:?}");
    }

    let (mut stream, _) = Stream::of_new_session(&server).await?;
    let held = stream.acquire(AcquireLock { etcd_key: true, ..lock(1, "a") }, State::Held).await?;
    stream.acquire(AcquireLock { etcd_key: true, ..lock(2, "a") }, State::Rejected).await?;
    let mut other_session = Stream::open(&server, vec![start_request(0, 1, 1), resumed("a", &held)]).await?;
    other_session.expect(1, State::Lost).await.map(drop)
}

#[tokio::test]
async fn an_acquisition_carries_a_release_that_the_client_then_repeats() -> Result<()> {
    let (server, client) = start(&[]).await?;
    let (mut stream, _) = Stream::of_new_session(&server).await?;
    stream.acquire(lock(1, "a"), State::Held).await?;

    let carried = Some(ReleaseLock { id: 1, writes_completed: false });
    stream.send(Request::Acquire(AcquireLock { release: carried, ..lock(2, "a") }))?;
    let mut events = Vec::new();
    while !events.contains(&(1, State::Released)) || !events.contains(&(2, State::Held)) {
        events.extend(stream.next().await?.events.iter().map(|event| (event.id, event.state())));
    }

    stream.send(release(1))?;
    stream.expect(1, State::Released).await?;
    ensure!(client.leader("team/a").await?.is_some(), "the repeated release ended the second acquisition");
    Ok(())
}
