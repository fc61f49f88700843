//! etcd's v3 services, over our own gRPC framing.
//!
//! One [`Api`] serves one runtime. It takes a request of any path and gives a reply whose shape and texts are those of
//! etcd 3.7 on grpc-go, to the letter where clients look: status codes, messages, header fields, order of checks. It
//! holds no state of the store; everything comes through [`crate::node::Handle`] and the views it hands out.
//!
//! *Invariants*
//! - Nothing a client sends can panic or be held beyond a bound: messages are cut at `max_request_bytes` plus 512 KiB,
//!   a stream handler runs only while flow control takes what it makes (`tests::framing::garbage`, `too_large`).
//! - A reply of a linearizable call comes from a view taken after the call came in (`Handle::linearizable`).
//! - A read that may be long never runs on a runtime: it goes to the bounded pool of [`readers`], and what comes of it fits
//!   the memory [`budget`]. So does a short one that meets a long run of deleted keys (process test `calm`).
//! - While authentication is on, no call tells or does anything before the one door let it through ([`door`];
//!   process test `auth_matrix`: every method, by users of all kinds).
//! - A password runs no longer than it must: it is hashed on threads of its own, and no reply, log or entry holds it.
//! - Every call is in the audit log, if there is one ([`audit`]).
//! - Every call is counted once as started and once as handled, also when its client goes away (`services::streams_end`).
//!
//! *Life of a call*: [`call`] checks what grpc-go checks (method, content type, timeout, path), reads the metadata,
//! gathers the message ([`frame`]), asks who may ([`door`]) and hands it to the file of its service. A unary handler gives
//! one framed message; a stream's handler runs inside its reply's body ([`body`]) and needs no task of its own.
//!
//! *Life of a lock*: [`lock`], [`locks`] and [`election`] take a [`place`] in the [`line`] that etcd's client library makes of the same
//! name, as a key; [`lines`] has a [`lookout`] for each line and wakes who is next. A [`session`] holds the place for as long as its
//! client lives.
//!
//! *Not here*: HTTP endpoints (`http`), who is told what (`watch`), the meaning of requests (`state`, `mvcc`), listeners
//! and connections (`server`).
//!
//! References: `docs/etcd-compatibility.md`; gRPC's `PROTOCOL-HTTP2.md`; etcd `server/etcdserver/api/v3rpc`.

mod admin;
mod alarm;
mod attempt;
mod audit;
mod auth;
mod body;
mod budget;
mod call;
mod check_rights;
mod cluster;
mod counting;
mod door;
mod downgrade;
mod election;
mod encode;
mod fairness;
mod frame;
mod health;
mod incoming;
mod jwt;
mod kv;
mod lease;
mod line;
mod lineage;
mod lines;
mod lock;
mod locks;
mod lookout;
mod maintenance;
mod metadata;
mod method;
mod passwords;
mod place;
mod quotas;
mod range;
mod range_cursor;
mod range_stream;
mod rates;
mod readers;
mod readiness;
mod reflection;
mod session;
mod shares;
mod snapshot;
mod stall;
mod status;
mod tokens;
mod watch;
mod wire_count;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{sync::Arc, time::Duration};

pub use audit::{Audit, Origin};
pub use body::Body;
pub use budget::RequestCharge;
pub use call::{answer, is_grpc, is_watch, refusal, stream, unavailable};
pub use check_rights::{CHECKS_PREFIX, check_publisher, checked_record};
pub use fairness::Appetite;
pub use frame::{Messages, decode, decode_streamed, encode as framed, encoding, in_frame, put_prefix};
pub use health::Busy;
pub use incoming::Incoming;
pub use jwt::Jwt;
pub use line::seats;
pub use lineage::LINEAGE_HEADER;
pub use lines::Followers;
pub use method::{Method, Shape};
pub use passwords::Passwords;
pub use rates::Rates;
pub use readers::Readers;
pub use shares::Shares;
pub use stall::stalled;
pub use status::{Status, ok_trailers};

use conclave_proto::etcdserverpb as pb;
use tokio::sync::{Semaphore, watch::Receiver};

use crate::{
    error::Error,
    memory::Budget,
    metrics::Calls,
    node::Handle,
    tls::Certificates,
    traces::Traces,
    types::{ClusterId, MemberId, Revision, Term},
};

/// gRPC's own framing around the largest request (etcd's `grpcOverheadBytes`).
const OVERHEAD_BYTES: usize = 512 * 1024;

/// What the services need to know about their configuration.
#[derive(Clone, Debug)]
pub struct Limits {
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// The same for all that are nested in one, and how deep they may be.
    pub max_txn_all_ops: usize,
    pub max_txn_depth: usize,
    /// With so many in the cluster none is granted by way of this member.
    pub max_leases: u64,
    /// As reported by Maintenance.Status; 0 was already replaced by etcd's default, and a negative one is none.
    pub quota_bytes: i64,
    pub election_timeout: Duration,
    /// The largest backlog of one watch stream, on top of what HTTP/2 flow control lets out.
    pub watch_outbox_bytes: usize,
    /// Changes of members that would leave a quorum without enough started ones are refused.
    pub strict_reconfiguration: bool,
    pub max_learners: u32,
}

/// What changes while the services run, told to every stream.
#[derive(Clone)]
pub struct Signals {
    /// True once no leader has been known for three election timeouts (etcd's `maxNoLeaderCnt`).
    pub leader_lost: Receiver<bool>,
    /// True once the member stops serving.
    pub stopping: Receiver<bool>,
}

/// The services of one runtime.
pub struct Api {
    handle: Handle,
    cluster: ClusterId,
    member: MemberId,
    limits: Limits,
    readers: Arc<Readers>,
    memory: Budget,
    /// Lets one large range at a time use a reader to measure its length.
    measuring: Semaphore,
    passwords: Arc<Passwords>,
    data_dir: std::path::PathBuf,
    shares: Arc<Shares>,
    rates: Arc<Rates>,
    /// None: simple tokens are given out.
    jwt: Option<Arc<Jwt>>,
    audit: Option<Arc<Audit>>,
    traces: Option<Arc<Traces>>,
    calls: Arc<Calls>,
    signals: Signals,
    busy: Busy,
    /// Room for those who wait for a lock or an office.
    seats: Arc<Semaphore>,
    lines: lines::Lines,
    followers: Arc<Followers>,
    certificates: Arc<Certificates>,
}

/// What the services of all runtimes of a member have in common.
#[derive(Clone)]
pub struct Common {
    pub limits: Limits,
    pub readers: Arc<Readers>,
    pub memory: Budget,
    pub passwords: Arc<Passwords>,
    pub data_dir: std::path::PathBuf,
    pub shares: Arc<Shares>,
    pub rates: Arc<Rates>,
    /// None: simple tokens are given out.
    pub jwt: Option<Arc<Jwt>>,
    /// None: nobody wants to know who did what.
    pub audit: Option<Arc<Audit>>,
    /// None: nobody collects them.
    pub traces: Option<Arc<Traces>>,
    pub signals: Signals,
    pub busy: Busy,
    /// From [`seats`].
    pub seats: Arc<Semaphore>,
    pub followers: Arc<Followers>,
    /// To be told to operators.
    pub certificates: Arc<Certificates>,
}

impl Api {
    pub fn new(handle: Handle, common: Common, calls: Arc<Calls>) -> Self {
        let status = handle.status();
        let (cluster, member) = (status.cluster, status.member);
        Self {
            cluster,
            member,
            handle,
            limits: common.limits,
            readers: common.readers,
            memory: common.memory,
            measuring: Semaphore::new(1),
            passwords: common.passwords,
            data_dir: common.data_dir,
            shares: common.shares,
            rates: common.rates,
            jwt: common.jwt,
            audit: common.audit,
            traces: common.traces,
            calls,
            signals: common.signals,
            busy: common.busy,
            seats: common.seats,
            lines: lines::Lines::default(),
            followers: common.followers,
            certificates: common.certificates,
        }
    }

    /// Whether requests are to have an [`Origin`] among their extensions.
    pub fn wants_origin(&self) -> bool {
        self.audit.is_some() || self.traces.is_some()
    }

    /// The memory budget of all clients.
    #[must_use]
    pub fn memory(&self) -> &Budget {
        &self.memory
    }

    /// The largest message that is read, in bytes.
    #[must_use]
    pub fn max_message_bytes(&self) -> usize {
        self.limits.max_request_bytes.saturating_add(OVERHEAD_BYTES)
    }

    /// etcd measures the entry that it would propose: the request inside an envelope with the request's id.
    fn check_size(&self, message_bytes: usize) -> Result<(), Error> {
        /// Measured with etcd 3.7.1: a header with the id, and tag and length around a request of this size.
        const ENVELOPE: usize = 18;
        if message_bytes + ENVELOPE > self.limits.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        Ok(())
    }

    fn header(&self, revision: Revision, term: Term) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.cluster.0,
            member_id: self.member.0,
            revision: revision.0,
            raft_term: term.0,
        }
    }

    /// The header of a reply that reports the newest revision of this member.
    fn current_header(&self) -> pb::ResponseHeader {
        self.header(self.handle.read_view().position.revision, self.handle.status().term)
    }
}
