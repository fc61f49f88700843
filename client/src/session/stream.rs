//! A session's heartbeat stream: Conclave's protocol, or lease keep-alives if the server has no sessions.

use std::{collections::VecDeque, time::Duration};

use conclave_proto::{
    conclave::v1::{Beat, Close, HoldRequest, HoldResponse, Open, hold_request::Request as HoldMessage},
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::SessionOptions;
use crate::{
    Client,
    call::{Link, messages},
};

pub(super) enum Stream {
    Session {
        out: mpsc::Sender<HoldRequest>,
        responses: Streaming<HoldResponse>,
    },
    /// Responses are unnumbered and matched by order.
    Lease {
        out: mpsc::Sender<LeaseKeepAliveRequest>,
        responses: Streaming<LeaseKeepAliveResponse>,
        requested: VecDeque<u64>,
        id: i64,
    },
}

pub(super) struct HeartbeatAck {
    pub(super) session: i64,
    pub(super) heartbeat: u64,
    pub(super) safe_ms: u64,
    pub(super) ended: bool,
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

impl Stream {
    /// Opens a stream for `session`, or a new session if it is 0. The first response acknowledges heartbeat 0.
    pub(super) async fn of_session(
        client: &Client,
        link: &Link,
        session: i64,
        stream: u64,
        options: &SessionOptions,
    ) -> Result<Self, Status> {
        let SessionOptions { ttl, grace, delay } = *options;
        let (ttl_ms, grace_ms, delay_ms) = (millis(ttl), millis(grace), millis(delay));
        let first =
            HoldRequest { request: Some(HoldMessage::Open(Open { session, stream, ttl_ms, grace_ms, delay_ms })) };
        let (messages, out) = messages(first);
        let responses = client.stream_at(link, "/conclave.v1.Session/Hold", messages).await?;
        Ok(Self::Session { out, responses })
    }

    pub(super) async fn of_lease(client: &Client, link: &Link, id: i64) -> Result<Self, Status> {
        let first = LeaseKeepAliveRequest { id };
        let (messages, out) = messages(first);
        let responses = client.stream_at(link, "/etcdserverpb.Lease/LeaseKeepAlive", messages).await?;
        Ok(Self::Lease { out, responses, requested: VecDeque::from([0]), id })
    }

    /// Sends a heartbeat if possible. The next one makes up for a dropped one.
    pub(super) fn send_heartbeat(&mut self, number: u64) {
        match self {
            Self::Session { out, .. } => {
                let _ = out.try_send(HoldRequest { request: Some(HoldMessage::Beat(Beat { number })) });
            }
            Self::Lease { out, requested, id, .. } => {
                if out.try_send(LeaseKeepAliveRequest { id: *id }).is_ok() {
                    requested.push_back(number);
                }
            }
        }
    }

    /// Sends a close request. Returns false if the caller must end the session another way.
    pub(super) fn close(&mut self) -> bool {
        match self {
            Self::Session { out, .. } => {
                out.try_send(HoldRequest { request: Some(HoldMessage::Close(Close {})) }).is_ok()
            }
            Self::Lease { .. } => false,
        }
    }

    /// Returns the next response, or `None` if the stream has ended.
    pub(super) async fn next_response(&mut self) -> Result<Option<HeartbeatAck>, Status> {
        match self {
            Self::Session { responses, .. } => Ok(responses.message().await?.map(|response| HeartbeatAck {
                session: response.session,
                heartbeat: response.beat,
                safe_ms: u64::try_from(response.safe_ms).unwrap_or(0),
                ended: response.ended,
            })),
            Self::Lease { responses, requested, .. } => Ok(responses.message().await?.map(|response| HeartbeatAck {
                session: response.id,
                heartbeat: requested.pop_front().unwrap_or(0),
                safe_ms: u64::try_from(response.ttl).unwrap_or(0) * 1_000,
                ended: response.ttl <= 0,
            })),
        }
    }
}
