//! Consul's HTTP API: service discovery (`docs/discovery/consul.md`), keys and sessions (`docs/discovery/consul-keys.md`).
//!
//! `route`, `params` and `registration` parse a request. `catalog` serves catalog and health queries, `agent` and `status`
//! the other reads, and `write` the changes. `json` defines the replies.
//! `store_routes` passes the remaining routes to `kv` and `session`.
//!
//! # Invariants
//!
//! - Services are read from the catalog, and written by calls of the `Registry` service. Only `agent/alive` writes
//!   without a user, and it can only renew a passing liveness check.
//! - A route, field or parameter that would change the result but is not implemented is rejected by name.
//! - A failure is an error status, never an empty list, so clients keep their last targets. As in Consul, a missing
//!   permission is no failure: lists omit what the caller may not read.

mod agent;
mod cache;
mod caller;
mod catalog;
mod catalog_entry;
mod catalog_write;
mod failed_nodes;
mod fields;
mod filter;
pub mod for_agents;
mod freshness;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod json;
mod kv;
mod list_query;
mod listing;
mod members;
mod metrics;
mod params;
mod raw_targets;
mod redirect;
mod refusals;
mod registration;
mod reply;
mod reply_filter;
mod route;
mod session;
mod shared_replies;
mod status;
mod store_routes;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod write;
mod write_rights;

use std::{net::SocketAddr, pin::pin, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{Admitted, Credentials, Gate, Operation, Protocol, Status};
use conclave_state::{
    error::Code,
    memory::{Backlog, Charge, attach},
};
use http::{Method, Response, StatusCode, Uri, Version, request::Parts};
use http_body::Body;
use http_body_util::BodyExt;

use cache::ReplyCache;
use caller::{OwnAddresses, Source};
use kv::changes::Changes;
use params::Params;
use reply::{Error, Reply};
use route::Route;
use session::renewers::Renewers;
use shared_replies::SharedReplies;

pub use caller::IdScope;
pub use metrics::Metrics;
pub use raw_targets::EncodedTargets;
pub use session::reaper::run_reaper;

/// The route label in the metrics for a request that is redirected or matches no route under `/v1/`.
const OTHER_ROUTE: &str = "other";
const MAX_BODY_BYTES: usize = 512 << 10;
/// A body that is too large is read up to this size, so that its sender gets the error and not a reset connection.
const MAX_DISCARDED_BYTES: usize = 64 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Options {
    pub datacenter: String,
    pub id_scope: IdScope,
    /// The name or address by which other machines know this one, if they can reach it.
    pub advertised_host: Option<String>,
    /// The port to which agents relay DNS queries.
    pub dns_port: Option<u16>,
}

/// Serves the requests of one thread.
pub struct Frontend {
    /// Authenticates and admits requests.
    gate: Gate,
    own_addresses: OwnAddresses,
    options: Rc<Options>,
    cache: Rc<ReplyCache>,
    shared_services: Rc<SharedReplies<catalog::Question>>,
    shared_lists: Rc<SharedReplies<list_query::Question>>,
    /// Wakes the queries that wait for a key to change.
    changes: Rc<Changes>,
    renewers: Rc<Renewers>,
    metrics: Arc<Metrics>,
}

/// Serves one admitted request.
struct Consul {
    /// The request's admission, through which it reads and writes as its caller.
    access: Admitted,
    options: Rc<Options>,
    cache: Rc<ReplyCache>,
    shared_services: Rc<SharedReplies<catalog::Question>>,
    shared_lists: Rc<SharedReplies<list_query::Question>>,
    changes: Rc<Changes>,
    renewers: Rc<Renewers>,
    /// The client's end of the connection.
    origin: Option<SocketAddr>,
    metrics: Arc<Metrics>,
}

impl Frontend {
    #[must_use]
    pub fn new(gate: Gate, options: Options, metrics: Arc<Metrics>) -> Self {
        Self {
            cache: Rc::new(ReplyCache::new(gate.memory().clone())),
            shared_services: Rc::default(),
            shared_lists: Rc::default(),
            changes: Rc::default(),
            renewers: Rc::default(),
            gate,
            own_addresses: OwnAddresses::default(),
            options: Rc::new(options),
            metrics,
        }
    }

    /// Handles a request. Its extensions should hold the connection's [`conclave_api::Origin`] and [`Backlog`].
    pub async fn call(&self, parts: &mut Parts, body: impl Body<Data = Bytes> + Unpin) -> Response<Bytes> {
        if let Some(response) = redirect::to_plain_path(&parts.method, &parts.uri) {
            self.metrics.count(OTHER_ROUTE, response.status());
            return response;
        }

        let backlog = parts.extensions.get::<Backlog>().cloned().unwrap_or_default();
        let (pattern, reply) = match route::find(&parts.method, parts.uri.path()) {
            Err(_) if parts.uri.path() == "/" => (OTHER_ROUTE, self.answer_probe(&parts.method)),
            Ok(found) if refusals::is_tracked(found.route) => {
                (found.pattern, Box::pin(self.serve_tracked(found, parts, body, &backlog)).await)
            }
            Ok(found) => (found.pattern, self.serve(found, parts, body, &backlog).await),
            Err(error) => (OTHER_ROUTE, Err(error)),
        };
        let mut response = reply.unwrap_or_else(Error::into_response);
        // Behind one address, only a new connection can reach another member.
        if response.status().is_server_error() && parts.version < Version::HTTP_2 && self.gate.sheds_sessions() {
            response.headers_mut().insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
        }
        self.metrics.count(pattern, response.status());

        // The body counts towards the connection's backlog of unsent bytes until it is dropped.
        response.map(|body| {
            let pending = backlog.add(body.len());
            attach(body, pending)
        })
    }

    /// Load balancers probe `/`, so it fails while this member is not ready.
    fn answer_probe(&self, method: &Method) -> Reply {
        match self.gate.probe_failure() {
            Some(reason) => Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, reason)),
            None => Ok(for_agents::root_page(method)),
        }
    }

    async fn serve(
        &self,
        found: route::Match,
        parts: &mut Parts,
        body: impl Body<Data = Bytes> + Unpin,
        backlog: &Backlog,
    ) -> Reply {
        let mut params = Params::parse(parts.uri.query().unwrap_or_default(), &self.options.datacenter)?;
        let credentials = credentials(parts, &params);
        let ip = credentials.origin.map(|origin| origin.ip());
        let source = self.own_addresses.source(ip, &parts.headers, &self.options).await;
        // With `?index=N`, a query waits until its result has changed after that index.
        let may_block = params.index > 0;
        if may_block {
            release_head(parts);
        }

        let name = found.pattern.trim_end_matches('/');
        let operation = Operation { protocol: Protocol::Consul, name, kind: found.route.kind(), key: &found.argument };
        let consul = Consul {
            access: self.gate.admit(&credentials, operation).await?,
            options: Rc::clone(&self.options),
            cache: Rc::clone(&self.cache),
            shared_services: Rc::clone(&self.shared_services),
            shared_lists: Rc::clone(&self.shared_lists),
            changes: Rc::clone(&self.changes),
            renewers: Rc::clone(&self.renewers),
            origin: credentials.origin,
            metrics: Arc::clone(&self.metrics),
        };

        if consul.access.principal().is_nobody() {
            // Its lists are empty, and compiling a filter can be expensive.
            params.expression.clear();
        }

        // Only the routes that take a body read it.
        let read_body = || Box::pin(consul.read_body(body, parts.version, backlog));
        let handler = pin!(consul.dispatch(found, &parts.uri, &params, &source, read_body));
        let reply = consul.access.serve(handler).await;

        consul.access.sent(reply.as_ref().map_or(0, |response| response.body().len()));
        consul.access.end(reply.as_ref().map_or_else(Error::code, |_| Code::Ok));
        reply
    }
}

impl Consul {
    async fn dispatch<B: Future<Output = Result<(Vec<u8>, Charge), Error>>>(
        &self,
        route::Match { route, argument, .. }: route::Match,
        uri: &Uri,
        params: &Params,
        source: &Source<'_>,
        read_body: impl FnOnce() -> B,
    ) -> Reply {
        // The principal holds the request's permissions. The caller is the machine that sent the request.
        let principal = self.access.principal().clone();
        let caller = || source.caller(&self.options).identify(self.access.catalog().ok());
        match route {
            Route::Status(route) => Ok(self.status(route)),
            Route::Service(view) => Box::pin(self.query_service(view, &argument, params, principal)).await,
            Route::List(list) => Box::pin(self.query_list(list, argument, params, principal)).await,
            Route::Members(route) => self.members(route, &caller(), &principal),
            Route::Agent(route) => Box::pin(self.agent(route, &argument, params, caller(), principal)).await,
            Route::Store(route) => self.serve_store((route, argument), (uri, params), caller, read_body).await,
            Route::Alive => {
                let (secret, _charge) = read_body().await?;
                Box::pin(self.renew_liveness(caller().node_name, secret)).await
            }
            // `serve_tracked` records the body.
            Route::AgentRefusal => read_body().await.map(|_| Response::default()),
            Route::Write(route) => {
                let (body, _charge) = read_body().await?;
                let writer = write::Writer { consul: self, principal, caller: caller() };
                // Boxing keeps the future of a blocked query small.
                Box::pin(writer.run(route, &argument, params, &body)).await
            }
        }
    }

    /// Lets an agent whose token was deleted show that its node is still alive.
    async fn renew_liveness(&self, node: String, secret: Vec<u8>) -> Reply {
        // A member that is not ready must not answer with a denial.
        self.access.catalog()?;
        let notes = for_agents::liveness_notes(&secret);
        self.access.registry().renew_liveness(self.access.handle(), &node, &notes).await.map_err(Status::from)?;
        Ok(Response::default())
    }

    /// Returns the request body, and its charge to the memory budget. Keep the charge while the body is in use.
    async fn read_body(
        &self,
        mut body: impl Body<Data = Bytes> + Unpin,
        version: Version,
        backlog: &Backlog,
    ) -> Result<(Vec<u8>, Charge), Error> {
        // Wait until there is memory for the announced size. HTTP/2 must not wait, because an unread body would fill the
        // window that the connection's other requests need.
        let announced = if version < Version::HTTP_2 { body.size_hint().lower() } else { 0 };
        let mut charge = self.access.reserve_body(announced.min(MAX_BODY_BYTES as u64) as usize, backlog).await?;

        let deadline = tokio::time::Instant::now() + BODY_TIMEOUT;
        let timed_out =
            |_| Error::new(StatusCode::REQUEST_TIMEOUT, format!("the request body took more than {BODY_TIMEOUT:?}"));
        let mut bytes = Vec::new();
        let mut length = 0;
        while let Some(frame) = tokio::time::timeout_at(deadline, body.frame()).await.map_err(timed_out)? {
            let frame = frame.map_err(|_| Error::invalid("the request body is incomplete"))?;
            let data = frame.into_data().unwrap_or_default();
            length += data.len();
            backlog.record_transfer(data.len());
            self.access.received(data.len());
            if length <= MAX_BODY_BYTES {
                charge.grow_to(length)?;
                bytes.extend_from_slice(&data);
            } else if length > MAX_DISCARDED_BYTES {
                break;
            }
        }
        if length > MAX_BODY_BYTES {
            return Err(Error::too_large(length, MAX_BODY_BYTES));
        }
        Ok((bytes, charge.complete()))
    }
}

/// Frees the headers of a query that may block. Also copies its URI, because both would keep the connection's whole
/// read buffer allocated.
fn release_head(parts: &mut Parts) {
    parts.headers = http::HeaderMap::new();
    parts.extensions = http::Extensions::new();
    if let Some(copy) = parts.uri.path_and_query().and_then(|target| target.as_str().parse::<Uri>().ok()) {
        parts.uri = copy;
    }
}

/// `?token=` and then `X-Consul-Token` take precedence over other tokens. An empty one is ignored, because some clients
/// send that instead of none.
fn credentials(parts: &Parts, params: &Params) -> Credentials {
    let mut credentials = Credentials::from_request(parts);
    let header = parts.headers.get("x-consul-token").map(|token| String::from_utf8_lossy(token.as_bytes()));
    let by_precedence = [params.token.as_str(), header.as_deref().unwrap_or_default()];
    if let Some(token) = by_precedence.into_iter().find(|token| !token.is_empty()) {
        credentials.token = Some(token.to_owned());
    }
    credentials
}
