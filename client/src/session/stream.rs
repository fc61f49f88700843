//! One stream of a session: `LockSession.Run`, or its emulation for etcd.

use conclave_proto::conclave::v1::{
    Beat, LockSessionRequest, LockSessionResponse, SessionStream, lock_session_request::Request,
};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::UnboundedReceiverStream};
use tonic::{Status, Streaming};

use super::{adapter::Adapter, table::Requests};
use crate::{Client, router::Link};

pub(super) struct Stream {
    requests: mpsc::UnboundedSender<Request>,
    /// Takes the heartbeats of a native stream, which can name other streams.
    heartbeats: Option<mpsc::UnboundedSender<LockSessionRequest>>,
    responses: Responses,
}

enum Responses {
    Native(Box<Streaming<LockSessionResponse>>),
    Emulated(Box<Adapter>),
}

impl Stream {
    pub(super) async fn native(client: &Client, link: &Link, requests: Requests) -> Result<Self, Status> {
        let (heartbeats, queued_heartbeats) = mpsc::unbounded_channel();
        let messages = UnboundedReceiverStream::new(requests.receiver)
            .map(|request| LockSessionRequest { request: Some(request), others: Vec::new() })
            .merge(UnboundedReceiverStream::new(queued_heartbeats));
        let responses = client.stream_at(link, "/conclave.v1.LockSession/Run", messages).await?.messages;
        Ok(Self {
            requests: requests.sender,
            heartbeats: Some(heartbeats),
            responses: Responses::Native(Box::new(responses)),
        })
    }

    pub(super) async fn emulated(client: &Client, link: &Link, requests: Requests) -> Result<Self, Status> {
        let sender = requests.sender.clone();
        let adapter = Box::pin(Adapter::open(client, link, requests)).await?;
        Ok(Self { requests: sender, heartbeats: None, responses: Responses::Emulated(Box::new(adapter)) })
    }

    pub(super) fn send(&self, request: Request) {
        // The next response reports a failed stream.
        let _ = self.requests.send(request);
    }

    pub(super) fn send_heartbeat(&self, number: u64, others: Vec<SessionStream>) {
        let beat = Request::Beat(Beat { number });
        match &self.heartbeats {
            Some(heartbeats) => drop(heartbeats.send(LockSessionRequest { request: Some(beat), others })),
            None => self.send(beat),
        }
    }

    /// It is safe to cancel.
    pub(super) async fn next_response(&mut self) -> Result<LockSessionResponse, Status> {
        match &mut self.responses {
            Responses::Native(responses) => responses.message().await?.ok_or_else(ended),
            Responses::Emulated(adapter) => adapter.next_response().await,
        }
    }
}

pub(super) fn ended() -> Status {
    Status::unavailable("the stream ended")
}
