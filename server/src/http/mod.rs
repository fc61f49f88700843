//! etcd's HTTP endpoints: `/version`, `/health`, `/livez`, `/readyz`, `/metrics` and `/debug/vars`. [`pages`] lists
//! them all.
//!
//! Bodies, status codes and headers match etcd 3.7, so that existing probes and dashboards work (`tests`, recorded from
//! a running etcd). They are served on the client port and, except for `/debug/`, on `--listen-metrics-urls`. The peer
//! port has only `/version` and these pages:
//!
//! - `/members/hashkv`, for comparing the members' data;
//! - `/members/status` and `/members/lockclients`, for the web console and the list of locks;
//! - `/members/leave`, which asks lock clients to leave their queue for a handover;
//! - `/members/timeline`, which fills the gaps in another member's timeline;
//! - `/members/probe`, where the leader asks for a *second opinion*: a service's health check, run from this member;
//! - `/members/conversion`, for members that still have etcd's data.
//!
//! # Invariants
//!
//! - No probe waits longer than [`READ_TIMEOUT`] for the cluster. A read of the local store has no timeout.
//! - Only GET is served, or POST for `/members/leave`; other methods are rejected with `Allow` (`tests::only_get_is_allowed`).
//!
//! `gateway` serves the JSON API under `/v3/`. Go's `/debug/pprof/` is partly implemented by [`profile`].

mod access;
mod call_metrics;
mod health;
mod http_sd;
mod leave;
mod member_status;
mod metrics;
mod pages;
mod pool_metrics;
mod profile;
mod second_opinion;
mod starting;
mod timeline;
mod variables;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::Gate;
use conclave_net::tls::Certificates;
use conclave_node::{
    datadir::Conversion,
    handle::Handle,
    metrics::{AuditCounters, Calls, CheckCounters},
};
use conclave_state::{error::Error, mvcc, version};
use conclave_storage::types::Revision;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};

pub use self::{
    access::Access, call_metrics::MethodLabels, member_status::StatusProbe, second_opinion::PeerProber,
    starting::Starting,
};
use crate::peer::{PeerPages, announcement::Announcement};

/// Timeout for a health check's read: etcd's request timeout of 5 s plus two default election timeouts.
const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// State shared by all the tokio runtimes that serve HTTP.
pub struct Shared {
    pub data_dir: std::path::PathBuf,
    pub memory: conclave_state::memory::Budget,
    pub certificates: Arc<Certificates>,
    pub methods: Vec<MethodLabels>,
    /// The call counters of each runtime.
    pub calls: Vec<Arc<Calls>>,
    pub quota_bytes: i64,
    /// Each gate's name, its stage of maturity, and whether it is enabled.
    pub feature_gates: Vec<(&'static str, &'static str, bool)>,
    /// The origin and host checks.
    pub access: Access,
    /// Whether `/debug/pprof/` is enabled.
    pub profiles: bool,
    /// Whether the peer port serves `/members/status`.
    pub shares_status: bool,
    /// The configuration asks for protection that only authentication provides.
    pub expects_auth: bool,
    pub requires_peer_certificates: bool,
    /// The member compacts history by itself.
    pub compacts_history: bool,
    /// Keeps the pages that are meant for members from other callers.
    pub peer_pages: Arc<PeerPages>,
    pub lock_clients: Arc<conclave_api::LockDirectory>,
    /// `None` with `--timeline-bytes=0`.
    pub journal: Option<Arc<conclave_timeline::Journal>>,
    pub health: Checks,
    pub hashing: HashLocks,
    /// The thread pools for long reads and password checks.
    pub pools: Vec<Arc<conclave_api::Readers>>,
    pub admission: Arc<conclave_api::Admission>,
    /// The audit log's counters, if it is enabled.
    pub audit_counters: Option<Arc<AuditCounters>>,
    /// The counters of service health checks, if they are enabled.
    pub check_counters: Option<Arc<CheckCounters>>,
    pub registry: Arc<conclave_registry::Registry>,
    /// The ZooKeeper front end, once it runs.
    pub zookeeper: std::sync::OnceLock<Arc<conclave_zookeeper::Frontend>>,
    pub front_ends: FrontEndMetrics,
    pub issuers: Arc<crate::oidc::TrustedIssuers>,
}

/// The kind of read that a health check tests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Serializable,
    Linearizable,
}

/// Limits the hashes that this member computes for others, each of which reads all keys. A request fails if its lock is
/// taken. Voters have their own lock, so that requests from learners and read replicas cannot make theirs fail.
#[derive(Debug, Default)]
pub struct HashLocks {
    for_voter: Arc<tokio::sync::Mutex<()>>,
    for_non_voter: Arc<tokio::sync::Mutex<()>>,
}

/// The counters of the registry's front ends. Each is present if its front end is enabled.
#[derive(Debug, Default)]
pub struct FrontEndMetrics {
    pub dns: Option<Arc<conclave_dns::Metrics>>,
    pub consul: Option<Arc<conclave_consul::Metrics>>,
    pub http_sd: Option<Arc<http_sd::Metrics>>,
}

/// Results of health checks, for `/metrics`.
#[derive(Debug, Default)]
pub struct Checks {
    success: AtomicU64,
    failures: AtomicU64,
    probes: [health::Counts; health::PROBES.len()],
}

/// The endpoints of one runtime.
pub struct Http {
    handle: Handle,
    shared: Arc<Shared>,
    http_sd: Option<http_sd::HttpSd>,
}

/// Which endpoints a listener has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointSet {
    /// The client port.
    Client,
    /// A client port without HTTP endpoints, used when HTTP has its own port.
    Grpc,
    /// The metrics port: version, health checks and metrics.
    Metrics,
    /// The peer port.
    Peer,
}

impl Http {
    pub fn new(handle: Handle, shared: Arc<Shared>) -> Self {
        Self { handle, shared, http_sd: None }
    }

    /// Adds `/sd/prometheus`, if it is enabled.
    #[must_use]
    pub fn with_registry(self, gate: Gate) -> Self {
        let http_sd = self.shared.front_ends.http_sd.clone().map(|metrics| http_sd::HttpSd { gate, metrics });
        Self { http_sd, ..self }
    }

    /// Handles a request, ignoring its body.
    pub async fn call<B>(&self, endpoint_set: EndpointSet, request: Request<B>) -> Response<Bytes> {
        let (parts, _) = request.into_parts();
        let response = self.respond(endpoint_set, &parts);
        if endpoint_set == EndpointSet::Client {
            self.access().serve_if_allowed(&parts, response).await
        } else if let Some(refusal) = self.access().refuse_page(&parts) {
            refusal
        } else {
            response.await
        }
    }

    #[must_use]
    pub fn access(&self) -> &Access {
        &self.shared.access
    }

    async fn respond(&self, endpoint_set: EndpointSet, parts: &Parts) -> Response<Bytes> {
        let path = parts.uri.path();
        let query = parts.uri.query().unwrap_or("");
        let Some(page) = pages::find(endpoint_set, path, self.shared.profiles) else { return not_found() };
        if parts.method != page.method() {
            return not_allowed(&page.method());
        }
        if page.is_for_members() && !Box::pin(self.shared.peer_pages.allows_request(&parts.headers)).await {
            return plain(StatusCode::FORBIDDEN, "authentication is on, so only members may use this page\n");
        }
        match page.kind {
            pages::Kind::Version => self.version(),
            pages::Kind::Metrics => self.metrics(),
            pages::Kind::Variables => self.variables(),
            pages::Kind::Health => self.health(query).await,
            pages::Kind::HashKv => self.hash_kv(query).await,
            pages::Kind::MemberStatus => {
                Box::pin(member_status::serve(&self.handle, &self.shared, &parts.headers, query)).await
            }
            pages::Kind::LockClients => member_status::serve_lock_clients(&self.handle, &self.shared, query),
            pages::Kind::Leave => Box::pin(leave::serve(&self.handle, &self.shared, &parts.headers, query)).await,
            pages::Kind::Timeline => Box::pin(timeline::serve(&self.handle, &self.shared, &parts.headers, query)).await,
            pages::Kind::SecondOpinion => {
                Box::pin(second_opinion::serve(&self.handle, &self.shared.registry, query)).await
            }
            pages::Kind::Conversion => self.conversion(),
            pages::Kind::Profile => profile::profile(path, query).await,
            pages::Kind::Targets => match &self.http_sd {
                Some(http_sd) => http_sd.call(parts).await,
                None => plain(StatusCode::NOT_FOUND, "start the member with --enable-http-sd to serve this path\n"),
            },
            pages::Kind::Probe => {
                let selection = health::Selection::parse(&path[1..]).expect("the entry was found by this key");
                self.probe(selection, query).await
            }
        }
    }

    fn version(&self) -> Response<Bytes> {
        let decided = self.handle.agreed_versions().cluster.map(|version| version.to_string());
        let displayed = |otherwise| decided.as_deref().unwrap_or(otherwise);
        let body = format!(
            "{{\"etcdserver\":\"{}\",\"etcdcluster\":\"{}\",\"storage\":\"{}\"}}",
            version::ETCD,
            displayed("not_decided"),
            displayed("unknown"),
        );
        reply(StatusCode::OK, "application/json", body)
    }

    /// Tells a member that still has etcd's data which member's data this cluster was converted from.
    fn conversion(&self) -> Response<Bytes> {
        let source = Conversion::read(&self.shared.data_dir).ok().flatten().and_then(|conversion| conversion.source);
        // A forced recovery keeps the record, but creates another cluster.
        match source.filter(|source| source.cluster == self.handle.status().cluster.0) {
            Some(source) => reply(StatusCode::OK, "application/json", Announcement::Converted(source).to_line()),
            None => not_found(),
        }
    }

    fn metrics(&self) -> Response<Bytes> {
        let text = metrics::render(&self.handle, &self.shared);
        reply(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8; escaping=underscores", text)
    }

    /// Returns this member's hash at a revision to a peer. It reads all keys, so [`HashLocks`] limits it.
    ///
    /// With `?verify`, no hash is returned. The leader sends that to a member whose hash differed, which then compares
    /// itself with the voters.
    async fn hash_kv(&self, query: &str) -> Response<Bytes> {
        let has = |parameter| health::values(query, parameter).next().is_some();
        if has("verify") {
            self.handle.readiness().request_verification();
            return plain(StatusCode::OK, "ok\n");
        }

        let revision = health::values(query, "revision").next().and_then(|text| text.parse().ok());
        let Some(revision) = revision.map(Revision) else {
            return plain(StatusCode::BAD_REQUEST, "the revision parameter is missing or invalid\n");
        };
        if self.handle.readiness().has_diverged() {
            return plain(
                StatusCode::SERVICE_UNAVAILABLE,
                "this member's data is known to differ from the majority's\n",
            );
        }
        let locks = &self.shared.hashing;
        let lock = if has("non-voter") { &locks.for_non_voter } else { &locks.for_voter };
        let Ok(hashing) = Arc::clone(lock).try_lock_owned() else {
            return plain(StatusCode::SERVICE_UNAVAILABLE, "another hash is in progress\n");
        };
        let published = self.handle.published().clone();
        let hashed = tokio::task::spawn_blocking(move || {
            // The scan goes on if the peer hangs up, so it holds the lock itself.
            let _hashing = hashing;
            mvcc::hash_published(&published, revision)
        })
        .await;
        match hashed {
            Ok(Ok((hash, current))) => {
                let status = self.handle.status();
                let body = serde_json::json!({
                    "cluster_id": format!("{:x}", status.cluster.0),
                    "member_id": format!("{:x}", status.member.0),
                    "revision": current.0,
                    "hash": hash.hash,
                    "compact_revision": hash.compacted.0,
                    "hash_revision": hash.revision.0,
                });
                reply(StatusCode::OK, "application/json", body.to_string())
            }
            Ok(Err(error)) => plain(StatusCode::BAD_REQUEST, format!("{error}\n")),
            Err(_) => plain(StatusCode::INTERNAL_SERVER_ERROR, "the hash failed\n"),
        }
    }

    /// Tests for a health check whether this member can serve a serializable or linearizable read.
    async fn test_read(&self, consistency: Consistency) -> Result<(), Error> {
        let view = if consistency == Consistency::Serializable {
            self.handle.read_view()
        } else {
            tokio::time::timeout(READ_TIMEOUT, self.handle.linearizable()).await.unwrap_or(Err(Error::Timeout))?
        };
        // Read the smallest possible key. Only the store's responsiveness matters.
        let _ = mvcc::get(&view.view, &[0]);
        Ok(())
    }
}

pub(crate) fn not_found() -> Response<Bytes> {
    plain(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(crate) fn not_allowed(allowed: &Method) -> Response<Bytes> {
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(header::ALLOW, allowed.as_str().parse().expect("a method is a valid header value"));
    response
}

pub(crate) fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Text as Go's `http.Error` sends it.
pub(crate) fn plain(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = reply(status, "text/plain; charset=utf-8", body);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
