//! The messages of `LockSession/Run` with all their current fields, for Conclave's own server and client.
//!
//! The types of the same names in `conclave::v1` are frozen. These follow `proto/conclave/v1/lock_session.proto`, which
//! describes the fields, and may gain more.

use bytes::Bytes;

use crate::conclave::v1::{HoldResponse, LockEvent, lock_session_request::Request};

/// The most streams that one heartbeat may name.
pub const MAX_OTHERS: usize = 256;

#[derive(Clone, PartialEq, prost::Message)]
pub struct LockSessionRequest {
    #[prost(oneof = "Request", tags = "1, 2, 3, 4, 5")]
    pub request: Option<Request>,
    #[prost(message, repeated, tag = "6")]
    pub others: Vec<SessionStream>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct SessionStream {
    #[prost(int64, tag = "1")]
    pub session: i64,
    #[prost(uint64, tag = "2")]
    pub stream: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct LockSessionResponse {
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<LockEvent>,
    #[prost(message, optional, tag = "2")]
    pub status: Option<HoldResponse>,
    #[prost(uint64, tag = "3")]
    pub max_request_bytes: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub key_prefix: Bytes,
    #[prost(int64, repeated, tag = "5")]
    pub others_safe_ms: Vec<i64>,
}
