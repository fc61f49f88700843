//! Sends the heartbeats of an emulated stream as lease keep-alives.
//!
//! Each response becomes a *status*, a `HoldResponse` that names the heartbeat and says for how long the session cannot
//! expire.

use std::collections::VecDeque;

use conclave_proto::{
    conclave::v1::{Beat, HoldResponse},
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::{
    Client,
    call::{KEEP_ALIVE, messages},
    router::Link,
    session::stream::ended,
};

pub(super) struct Heartbeats {
    lease: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
    /// The numbers of the heartbeats that await a response, oldest first. Responses have no number, but come in order.
    unanswered: VecDeque<u64>,
}

impl Heartbeats {
    /// Opens a keep-alive stream. The opening request counts as heartbeat 0, which the first response acknowledges.
    pub(super) async fn open(client: &Client, link: &Link, lease: i64) -> Result<Self, Status> {
        let (messages, requests) = messages(LeaseKeepAliveRequest { id: lease });
        let responses = client.stream_at(link, KEEP_ALIVE, messages).await?.messages;
        Ok(Self { lease, requests, responses, unanswered: VecDeque::from([0]) })
    }

    /// Sends a heartbeat if possible. The next one makes up for a dropped one.
    pub(super) fn send(&mut self, beat: Beat) {
        if self.requests.try_send(LeaseKeepAliveRequest { id: self.lease }).is_ok() {
            self.unanswered.push_back(beat.number);
        }
    }

    pub(super) async fn next_status(&mut self) -> Result<HoldResponse, Status> {
        let LeaseKeepAliveResponse { header, id, ttl } = self.responses.message().await?.ok_or_else(ended)?;
        let beat = self.unanswered.pop_front().unwrap_or(0);
        Ok(HoldResponse { header, session: id, beat, safe_ms: ttl.saturating_mul(1_000), ended: ttl <= 0 })
    }
}
