//! Implements etcd's v3 services and Conclave's own, independently of the transport.
//!
//! The server runs several *runtimes*, which are threads that serve client connections, and each has one [`Api`].
//! Status codes, messages, headers and the order of checks match etcd 3.7 on grpc-go. An `Api` holds no store state,
//! and uses only [`conclave_node::handle::Handle`] and the handle's read views.
//!
//! # Invariants
//!
//! - No client input causes a panic or unbounded buffering. Messages are limited to `max_request_bytes` plus 512 KiB,
//!   and a stream handler runs only while flow control accepts its output.
//! - A linearizable call reads a view taken after the call arrived (`Handle::linearizable`).
//! - Potentially long reads run on the bounded pool of `readers`, never on a runtime, and their results fit the
//!   memory `budget`. This includes short reads that hit a long run of deleted keys (test `data::deleted`).
//! - With authentication enabled, no call reveals or changes anything before it is authorized (`authz`; process test
//!   `auth_matrix` covers every method and kind of user).
//! - An open stream ends when its user's access is withdrawn (`withdrawal`; process test `withdrawn_access`).
//! - Passwords are hashed on dedicated threads, and never appear in a response, log or Raft entry.
//! - Every call reaches the audit log, if it is enabled (`audit`).
//! - Every call is counted once as started and once as handled, even if its client disconnects
//!   (`services::streams_end_with_the_right_status`).
//! - The decisions of a lock session use only tokio's clock and `Handle::random`, because the simulator runs them.
//!
//! # Request path
//! Every call passes through one pipeline. [`check_headers`] makes grpc-go's checks (content type, timeout, method, path), and
//! [`Call`] reads the metadata, records the call, authorizes it (`authz`), runs its handler and charges the response.
//! A stream handler runs inside its [`Responses`], without a task of its own.
//!
//! gRPC framing is in `server::transport`, event delivery in `watch`, and request semantics in `state` and `mvcc`.
//!
//! References: `docs/etcd-compatibility.md`; gRPC's `PROTOCOL-HTTP2.md`; etcd `server/etcdserver/api/v3rpc`.

mod admission;
mod call;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod inspect;
mod lock_session;
mod pipeline;
mod policy;
mod services;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
pub mod traces;
mod wait_queue;

use std::{
    rc::Rc,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use conclave_net::tls::Certificates;
use conclave_node::{handle::Handle, metrics::Calls};
use conclave_registry::Registry;
use conclave_state::{error::Error, memory::Budget};
use conclave_storage::types::{ClusterId, MemberId, Revision, Term};
use conclave_wire::etcdserverpb as pb;
use tokio::{
    sync::{Semaphore, watch::Receiver},
    time::Instant,
};

use self::{
    lock_session::sweepers::Sweepers,
    policy::auth_changes::AuthChanges,
    services::{inline_reads::InlineReads, session_streams::SessionStreams},
    traces::Traces,
};

pub use admission::{
    Admission, Admitted, Completed, Cost, Credentials, Gate, JsonReply, KeyChange, KeyFeed, Operation, OperationKind,
    Outcome, Principal, Protocol, ReadMeter, Refusal, RefusalCause, RefusalLogLimit, Refusals, Registration,
    RegistrationKind, Sender,
};
pub use call::{Call, ReceivedAt, check_headers, is_grpc, is_watch, within};
pub use conclave_diagnosis::ProbeError;
pub use inspect::{
    Inspector,
    lock_clients::{LockDirectory, LockKeyId, LockQuery},
    members::{MemberProbe, Probed},
};
pub use pipeline::codec::{decode, decode_streamed, no_decompressor};
pub use pipeline::metadata::is_from_etcd_go_client;
pub use pipeline::method::{Method, Shape};
pub use pipeline::readiness::reaches_leader;
pub use pipeline::status::{Status, ok_trailers};
pub use pipeline::streams::{Part, Responses, SmallMessage};
pub use policy::audit::{Audit, AuditOptions, ForeignCall, Origin};
pub use policy::consul_rules::{ConsulRules, NameRules};
pub use policy::fairness::ConnectionState;
pub use policy::jwt::{Jwt, JwtConfig, JwtError};
pub use policy::oidc::{Issuer, Oidc, RefreshSchedule};
pub use policy::passwords::Passwords;
pub use policy::pre_auth::PreAuth;
pub use policy::prefix_rates::Rates;
pub use policy::readers::{PoolLoad, Readers, take_jobs_ahead};
pub use policy::renewal_history::RenewalHistory;
pub use policy::request_charge::{CONNECTION_WINDOW, RequestCharge, STREAM_WINDOW};
pub use policy::stall::stalled;
pub use services::departures::Departures;
pub use services::health::Busy;
pub use services::maintenance::member_status;
pub use services::znode_edit::ZnodeRules;
pub use wait_queue::acquire::waiter_permits;
pub use wait_queue::registry::QueueWatchers;

/// gRPC's own framing around the largest request (etcd's `grpcOverheadBytes`).
const OVERHEAD_BYTES: usize = 512 * 1024;

/// The configuration of the services.
#[derive(Clone, Debug)]
pub struct Limits {
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// Maximum operations in a transaction, including nested ones. `max_txn_depth` limits the nesting.
    pub max_txn_all_ops: usize,
    pub max_txn_depth: usize,
    /// This member rejects grants once the cluster has this many leases.
    pub max_leases: u64,
    /// The quota reported by Maintenance.Status. 0 was already replaced by etcd's default, and a negative value
    /// disables it.
    pub quota_bytes: i64,
    pub election_timeout: Duration,
    /// Maximum backlog of one watch stream, beyond the HTTP/2 flow control window.
    pub watch_outbox_bytes: usize,
    /// Reject membership changes that would leave too few started members for a quorum.
    pub strict_reconfiguration: bool,
    pub max_learners: u32,
    /// Which clients are served while authentication is off (`--pre-auth-users`).
    pub pre_auth: PreAuth,
    /// Serve `MemberList` and `Status` without a user, as etcd 3.4 and 3.5 did.
    pub allow_anonymous_status: bool,
    pub znodes: ZnodeRules,
}

/// State changes that are broadcast to every stream.
#[derive(Clone)]
pub struct Signals {
    /// True once no leader has been known for three election timeouts (etcd's `maxNoLeaderCnt`).
    pub leader_lost: Receiver<bool>,
    /// True from the member's start until it knows a leader.
    pub awaits_first_leader: Arc<AtomicBool>,
    /// True once the member stops serving.
    pub stopping: Receiver<bool>,
    /// Moves sessions to other members before that.
    pub departures: Arc<Departures>,
}

/// The services of one runtime. [`Common`] describes the fields that all runtimes share.
pub struct Api {
    handle: Handle,
    cluster: ClusterId,
    member: MemberId,
    started: Instant,
    limits: Limits,
    readers: Arc<Readers>,
    memory: Budget,
    /// Paces the reads that run on this runtime instead of the pool of `readers`.
    inline_reads: InlineReads,
    /// Lets one large range at a time use a reader to measure its length.
    measuring: Semaphore,
    passwords: Arc<Passwords>,
    data_dir: std::path::PathBuf,
    admission: Arc<Admission>,
    rates: Arc<Rates>,
    /// `None` if simple tokens are used.
    jwt: Option<Arc<Jwt>>,
    oidc: Arc<Oidc>,
    traces: Option<Arc<Traces>>,
    /// The metrics of gRPC calls.
    calls: Arc<Calls>,
    signals: Signals,
    busy: Busy,
    inspector: Arc<Inspector>,
    /// Limits the number of lock and election waiters.
    waiter_permits: Arc<Semaphore>,
    wait_queues: wait_queue::registry::WaitQueues,
    session_streams: SessionStreams,
    auth_changes: Rc<AuthChanges>,
    sweepers: Sweepers,
    queue_watchers: Arc<QueueWatchers>,
    registry: Arc<Registry>,
    certificates: Arc<Certificates>,
}

/// State shared by the services of all runtimes.
#[derive(Clone)]
pub struct Common {
    /// The time from which all runtimes count the intervals of their periodic checks.
    pub started: Instant,
    pub limits: Limits,
    pub readers: Arc<Readers>,
    pub memory: Budget,
    pub passwords: Arc<Passwords>,
    pub data_dir: std::path::PathBuf,
    /// The per-user rate limits, audit log and request counts.
    pub admission: Arc<Admission>,
    /// The write rate limits of key prefixes.
    pub rates: Arc<Rates>,
    /// `None` if simple tokens are used.
    pub jwt: Option<Arc<Jwt>>,
    pub oidc: Arc<Oidc>,
    /// `None` if tracing is disabled.
    pub traces: Option<Arc<Traces>>,
    pub signals: Signals,
    /// Counts the defragmentations during which the gRPC health service reports not serving.
    pub busy: Busy,
    pub inspector: Arc<Inspector>,
    /// The waiter limit, created by [`waiter_permits`].
    pub waiter_permits: Arc<Semaphore>,
    /// Tells lock waiters on other runtimes about a release.
    pub queue_watchers: Arc<QueueWatchers>,
    pub registry: Arc<Registry>,
    /// The loaded certificates, reported by the Admin service.
    pub certificates: Arc<Certificates>,
}

impl Api {
    pub fn new(handle: Handle, common: Common, calls: Arc<Calls>) -> Self {
        let status = handle.status();
        Self {
            cluster: status.cluster,
            member: status.member,
            auth_changes: AuthChanges::new(handle.published().clone(), common.jwt.clone(), Arc::clone(&common.oidc)),
            handle,
            started: common.started,
            limits: common.limits,
            readers: common.readers,
            memory: common.memory,
            inline_reads: InlineReads::default(),
            measuring: Semaphore::new(1),
            passwords: common.passwords,
            data_dir: common.data_dir,
            admission: common.admission,
            rates: common.rates,
            jwt: common.jwt,
            oidc: common.oidc,
            traces: common.traces,
            calls,
            signals: common.signals,
            busy: common.busy,
            inspector: common.inspector,
            waiter_permits: common.waiter_permits,
            wait_queues: wait_queue::registry::WaitQueues::default(),
            session_streams: SessionStreams::default(),
            sweepers: Sweepers::new(),
            queue_watchers: common.queue_watchers,
            registry: common.registry,
            certificates: common.certificates,
        }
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

    /// Checks the request size as etcd does, including the envelope of the proposed entry.
    fn check_size(&self, message_bytes: usize) -> Result<(), Error> {
        /// The header with the request ID, plus the request's tag and length. Measured with etcd 3.7.1.
        const ENVELOPE: usize = 18;
        if message_bytes + ENVELOPE > self.limits.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        Ok(())
    }

    /// Returns the idempotency key for a write that this member may repeat.
    fn new_idempotency_key(&self) -> Bytes {
        [self.handle.random().to_le_bytes(), self.handle.random().to_le_bytes()].concat().into()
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
