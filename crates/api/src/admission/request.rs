//! Describes a request in terms that apply to every protocol.

use std::{
    fmt::{Debug, Display},
    net::SocketAddr,
    time::Duration,
};

use conclave_state::error::{Code, Error};

use crate::pipeline::status::Status;

/// The front end that received a request. As a request extension, it marks a call that was translated to gRPC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    #[default]
    Grpc,
    Json,
    Console,
    ZooKeeper,
    Consul,
    Dns,
    Xds,
    Prometheus,
}

impl Protocol {
    pub const ALL: [Self; 8] =
        [Self::Grpc, Self::Json, Self::Console, Self::ZooKeeper, Self::Consul, Self::Dns, Self::Xds, Self::Prometheus];

    /// The name in logs, metrics and load reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Json => "json",
            Self::Console => "console",
            Self::ZooKeeper => "zookeeper",
            Self::Consul => "consul",
            Self::Dns => "dns",
            Self::Xds => "xds",
            Self::Prometheus => "prometheus",
        }
    }
}

/// What a client asks of a front end.
#[derive(Clone, Copy)]
pub struct Operation<'a> {
    pub protocol: Protocol,
    /// The method or route.
    pub name: &'static str,
    pub kind: OperationKind,
    /// The key or service that the request names, or an empty text. It is formatted only for a log or report.
    pub key: &'a dyn Display,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    Read,
    Write,
    /// A read that lasts as long as its client wants.
    Stream,
    /// Keeps a lease, session or check alive.
    SignOfLife,
    /// Needs no credentials, and gets no permissions.
    Public,
}

#[derive(Clone, Copy, Debug)]
pub struct Sender<'a> {
    pub protocol: Protocol,
    /// `None` on a Unix socket.
    pub origin: Option<SocketAddr>,
    /// Empty without valid credentials.
    pub user: &'a str,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The time that threads spent on the request. Unlike its duration, this excludes waits for other clients.
    pub work: Duration,
    pub received_bytes: usize,
    pub sent_bytes: usize,
    /// The jobs of a thread pool that ended while the request waited in its queue.
    pub jobs_ahead: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Ok,
    /// Credentials or a permission were missing.
    Denied,
    /// A rate, queue, quota or the memory budget was exhausted.
    Limited,
    /// Any other error, including a client that left.
    Failed,
}

impl Outcome {
    pub(super) const ALL: [(Self, &'static str); 4] =
        [(Self::Ok, "ok"), (Self::Denied, "denied"), (Self::Limited, "limited"), (Self::Failed, "failed")];

    pub(crate) fn of_code(code: Code) -> Self {
        match code {
            Code::Ok => Self::Ok,
            Code::Unauthenticated | Code::PermissionDenied => Self::Denied,
            Code::ResourceExhausted => Self::Limited,
            _ => Self::Failed,
        }
    }

    /// etcd gives some rejections a general code, so only their text tells them apart.
    pub(crate) fn of_status(status: &Status) -> Self {
        let denials = [Error::UserEmpty, Error::AuthFailed, Error::InvalidAuthToken, Error::PermissionDenied];
        if status.text == Error::RequestTooManyRequests.text() {
            Self::Limited
        } else if denials.iter().any(|denial| status.text == denial.text()) {
            Self::Denied
        } else {
            Self::of_code(status.code)
        }
    }
}

/// A request that has ended.
pub struct Completed<'a> {
    pub sender: Sender<'a>,
    pub service: &'static str,
    pub method: &'static str,
    /// The first key. Only the *load report* needs it, which lists the busiest clients and key prefixes while an
    /// administrator asks for it ([`super::Admission::is_reporting`]).
    pub key: &'a [u8],
    pub cost: Cost,
    /// `None` for a stream, which is never slow.
    pub elapsed: Option<Duration>,
    pub outcome: Outcome,
    /// The protocol's own status code.
    pub code: &'a dyn Debug,
}
