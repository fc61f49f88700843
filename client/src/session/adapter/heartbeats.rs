//! Keeps a session alive with `Session.Hold`, or with lease keep-alives if the server has no sessions.
//!
//! The emulation of `LockSession.Run`, for servers that lack that call, sends its heartbeats through this type. Both
//! variants answer with a *status*, a `HoldResponse` that names the heartbeat and says for how long the session cannot
//! expire.

use std::collections::VecDeque;

use conclave_proto::{
    conclave::v1::{Beat, Close, HoldRequest, HoldResponse, Open, hold_request::Request},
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

pub(super) enum Heartbeats {
    Session {
        requests: mpsc::Sender<HoldRequest>,
        responses: Streaming<HoldResponse>,
    },
    /// Responses are unnumbered and matched by order.
    Lease {
        requests: mpsc::Sender<LeaseKeepAliveRequest>,
        responses: Streaming<LeaseKeepAliveResponse>,
        /// The numbers of the heartbeats that await a response, oldest first.
        unanswered: VecDeque<u64>,
        id: i64,
    },
}

impl Heartbeats {
    /// Opens a lease keep-alive stream if `is_lease` is set, and otherwise a `Session.Hold` stream. The opening request
    /// counts as heartbeat 0, which the first response acknowledges.
    pub(super) async fn open(client: &Client, link: &Link, open: Open, is_lease: bool) -> Result<Self, Status> {
        if is_lease {
            let (messages, requests) = messages(LeaseKeepAliveRequest { id: open.session });
            let responses = client.stream_at(link, KEEP_ALIVE, messages).await?.messages;
            return Ok(Self::Lease { requests, responses, unanswered: VecDeque::from([0]), id: open.session });
        }
        let (messages, requests) = messages(HoldRequest { request: Some(Request::Open(open)) });
        let responses = client.stream_at(link, "/conclave.v1.Session/Hold", messages).await?.messages;
        Ok(Self::Session { requests, responses })
    }

    /// Sends a heartbeat if possible. The next one makes up for a dropped one.
    pub(super) fn send(&mut self, beat: Beat) {
        match self {
            Self::Session { requests, .. } => {
                let _ = requests.try_send(HoldRequest { request: Some(Request::Beat(beat)) });
            }
            Self::Lease { requests, unanswered, id, .. } => {
                if requests.try_send(LeaseKeepAliveRequest { id: *id }).is_ok() {
                    unanswered.push_back(beat.number);
                }
            }
        }
    }

    /// Asks the server to end a session. The caller revokes the lease if no confirmation follows.
    pub(super) fn close(&self) {
        if let Self::Session { requests, .. } = self {
            let _ = requests.try_send(HoldRequest { request: Some(Request::Close(Close {})) });
        }
    }

    pub(super) async fn next_status(&mut self) -> Result<HoldResponse, Status> {
        match self {
            Self::Session { responses, .. } => responses.message().await?.ok_or_else(ended),
            Self::Lease { responses, unanswered, .. } => {
                let LeaseKeepAliveResponse { header, id, ttl } = responses.message().await?.ok_or_else(ended)?;
                let beat = unanswered.pop_front().unwrap_or(0);
                Ok(HoldResponse { header, session: id, beat, safe_ms: ttl.saturating_mul(1_000), ended: ttl <= 0 })
            }
        }
    }
}
