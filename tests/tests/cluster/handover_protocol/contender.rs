//! A lock client that is driven by hand, so that a test sees each request to leave and chooses when to follow it.

use anyhow::{Context, Result, ensure};
use conclave_tests::client::in_time;
use conclave_wire::conclave::v1::{
    AcquireLock, Beat, ClientProcess, Close, EndReason, LockEvent, LockSessionRequest, LockSessionResponse, Open,
    StartSession, end_reason::Kind, lock_event::State, lock_session_client::LockSessionClient,
    lock_session_request::Request,
};
use tokio::sync::mpsc;
use tonic::{Streaming, transport::Channel};

const ID: u64 = 7;

pub(super) struct Contender {
    start: StartSession,
    acquire: AcquireLock,
    requests: mpsc::UnboundedSender<LockSessionRequest>,
    responses: Streaming<LockSessionResponse>,
    pub(super) last: LockEvent,
    /// The states of the requests that `asked` has not returned yet.
    leave_requests: Vec<State>,
}

/// Returns the request of a leader loop.
pub(super) fn campaign(name: &'static str) -> AcquireLock {
    AcquireLock { id: ID, name: name.into(), can_hand_over: true, ..Default::default() }
}

impl Contender {
    /// Returns once the client holds or waits. Its session needs no heartbeats.
    pub(super) async fn join(url: &str, host: &str, acquire: AcquireLock) -> Result<Self> {
        Self::join_with_grace(url, host, acquire, 600_000).await
    }

    /// The client sends a heartbeat only in `asked`.
    pub(super) async fn join_with_grace(url: &str, host: &str, acquire: AcquireLock, grace_ms: i64) -> Result<Self> {
        let open = Some(Open { stream: 1, ttl_ms: 900_000, grace_ms, ..Default::default() });
        let process = Some(ClientProcess { host: host.to_owned(), ..Default::default() });
        let mut contender = Self::connect(url, StartSession { open, process, ..Default::default() }, acquire).await?;
        while contender.last.token == 0 {
            contender.receive().await?;
        }
        Ok(contender)
    }

    /// Continues on a new stream.
    pub(super) async fn resume(&mut self, url: &str) -> Result<()> {
        let open = self.start.open.map(|open| Open { stream: open.stream + 1, ..open });
        let start = StartSession { open, resumed: 1, ..self.start.clone() };
        let acquire = AcquireLock { last: Some(self.last.clone()), ..self.acquire.clone() };
        *self = Self { last: self.last.clone(), ..Self::connect(url, start, acquire).await? };
        Ok(())
    }

    async fn connect(url: &str, start: StartSession, acquire: AcquireLock) -> Result<Self> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        for request in [Request::Start(start.clone()), Request::Acquire(acquire.clone())] {
            requests.send(LockSessionRequest { request: Some(request), ..Default::default() })?;
        }
        let mut client = LockSessionClient::new(Channel::from_shared(url.to_owned())?.connect().await?);
        let responses = client.run(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx))).await?.into_inner();

        let mut contender =
            Self { start, acquire, requests, responses, last: LockEvent::default(), leave_requests: Vec::new() };
        let status = contender.receive().await?.status.context("no status")?;
        contender.start.open.get_or_insert_default().session = status.session;
        Ok(contender)
    }

    pub(super) fn session(&self) -> i64 {
        self.start.open.unwrap_or_default().session
    }

    /// Returns the states of all requests to leave since the last call. A heartbeat's response follows them.
    pub(super) async fn asked(&mut self) -> Result<Vec<State>> {
        self.send(Request::Beat(Beat { number: 1 }))?;
        while self.receive().await?.status.is_none() {}
        Ok(std::mem::take(&mut self.leave_requests))
    }

    pub(super) async fn until_held(&mut self) -> Result<()> {
        while self.last.state() != State::Held {
            self.receive().await?;
        }
        Ok(())
    }

    /// Follows a request by closing the session.
    pub(super) async fn leave(mut self) -> Result<()> {
        self.send(Request::Close(Close { reason: Some(EndReason { kind: Some(Kind::HandedOver(true)) }) }))?;
        while !self.receive().await?.status.is_some_and(|status| status.ended) {}
        Ok(())
    }

    fn send(&self, request: Request) -> Result<()> {
        Ok(self.requests.send(LockSessionRequest { request: Some(request), ..Default::default() })?)
    }

    async fn receive(&mut self) -> Result<LockSessionResponse> {
        let response = in_time("response", self.responses.message()).await??.context("the stream ended")?;
        if let Some(event) = response.events.last() {
            ensure!(event.state() != State::Rejected, "{event:?}");
            self.last = event.clone();
        }
        if let Some(request) = response.leave {
            ensure!(request.id == ID, "{request:?}");
            self.leave_requests.push(request.state());
        }
        Ok(response)
    }
}
