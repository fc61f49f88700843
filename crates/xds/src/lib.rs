//! Serves the service registry to proxyless gRPC clients and Envoy, over the state-of-the-world variant of ADS v3.
//!
//! ADS, the aggregated discovery service, carries all types of resources on one stream. EDS carries only endpoints.
//! *State of the world* means that each request lists all the names that the client wants, instead of changes to them.
//!
//! For `xds:///web`, a client requests the listener, the cluster and the endpoints named `web`. The first two depend
//! only on the name, and the endpoints follow the catalog. Envoy requests all clusters, whose protocols follow it too.
//! gRPC framing and sockets are in the server.
//!
//! # Invariants
//!
//! - A member without a complete catalog ends the stream and sends nothing, so clients keep their last endpoints.
//! - A member without a leader sends what it knows, and later ends the stream, so that the client can move.
//! - A stream has no queue. A slow client skips states, and encoded endpoints are shared between streams.
//! - A request for the endpoints of all clusters that a wildcard subscription offers is within the limits.
//!
//! References: Envoy's "xDS REST and gRPC protocol"; gRFC A27.

mod envoy;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod refusals;
mod resources;
mod subscriptions;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    net::SocketAddr,
    sync::LazyLock,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_api::{Admitted, Credentials, Gate, Operation, OperationKind, Principal, Protocol, Status};
use conclave_registry::CUT_OFF_AFTER;
use conclave_state::{
    error::{Code, Error},
    memory::{Backlog, Budget, Charge, Pool, UNCHARGED_BYTES, attach},
};
use futures::{Stream, StreamExt};
use tokio::sync::OwnedSemaphorePermit;

use subscriptions::Subscriptions;

pub use refusals::log_refusal;

/// The largest request that the transport should read. It has room for the most names of the greatest length, and for
/// the 60 KiB in which Envoy lists its extensions in every request.
pub const MAX_REQUEST_BYTES: usize = 2 << 20;

/// A stream sends the first change in each such interval at once, and merges the others into one response at its end.
const MERGE_INTERVAL: Duration = Duration::from_millis(100);

/// How often an idle stream looks for new permissions and a lost leader. Permissions are also checked before each response.
const PERMISSION_POLL_INTERVAL: Duration = Duration::from_secs(2);

const CUT_OFF: Status = Status::new(Code::Unavailable, "conclave: this member has lost its leader; try another member");

/// The gRPC methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {
    Aggregated,
    /// Plain EDS, whose requests need no type.
    Endpoints,
}

impl Rpc {
    #[must_use]
    pub fn from_path(path: &str) -> Option<Self> {
        match path {
            "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources" => {
                Some(Self::Aggregated)
            }
            "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints" => Some(Self::Endpoints),
            _ => None,
        }
    }
}

/// One client's stream. `R` yields its encoded requests.
pub struct AdsStream<R> {
    /// The stream's admission, through which it reads the catalog. It also records the stream's traffic (`sent`,
    /// `received`), the time that its work takes (`measure`) and its final status (`end`).
    access: Admitted,
    backlog: Backlog,
    /// The caller's permissions as of the last check.
    principal: Principal,
    requests: R,
    opened: Instant,
    origin: Option<SocketAddr>,
    subscriptions: Subscriptions,
    subscriptions_charge: Charge,
    /// Changes wait until this time. Requests do not.
    merge_until: Instant,
    _permit: OwnedSemaphorePermit,
}

impl<R: Stream<Item = Result<Bytes, Status>> + Unpin> AdsStream<R> {
    /// # Errors
    /// Fails if the caller is not authenticated, or if the member has too many streams.
    pub async fn open(
        gate: &Gate,
        rpc: Rpc,
        credentials: &Credentials,
        backlog: Backlog,
        requests: R,
    ) -> Result<Self, Status> {
        let (name, default_type) = match rpc {
            Rpc::Aggregated => ("StreamAggregatedResources", ""),
            Rpc::Endpoints => ("StreamEndpoints", resources::ENDPOINTS),
        };
        // `key` is for logs and reports. It is empty because the client names its services only in later requests.
        let operation = Operation { protocol: Protocol::Xds, name, kind: OperationKind::Stream, key: &"" };
        let access = gate.admit(credentials, operation).await?;
        // Reject the stream if the member has too many, and record that status as the stream's outcome.
        let permit = access.watch_permit().inspect_err(|status| access.end(status.code))?;
        let principal = access.principal().clone();
        let subscriptions_charge = access.memory().empty(Pool::Watches);
        Ok(Self {
            access,
            backlog,
            principal,
            requests,
            opened: Instant::now(),
            origin: credentials.origin,
            subscriptions: Subscriptions::new(default_type, credentials.origin),
            subscriptions_charge,
            merge_until: Instant::now(),
            _permit: permit,
        })
    }

    /// Waits for the next response, and returns the chunks of its encoding. Returns `None` when the client is done.
    ///
    /// # Errors
    /// Returns the status with which the stream ends.
    pub async fn next_response(&mut self) -> Result<Option<Vec<Bytes>>, Status> {
        let response = match self.wait_for_response().await {
            Ok(Some(chunks)) => self.charge(chunks).await.map(Some),
            Ok(None) => {
                self.access.end(Code::Ok);
                Ok(None)
            }
            Err(status) => Err(status),
        };
        response.inspect_err(|status| {
            self.access.end(status.code);
            let is_ordinary_end = status.code == Code::Canceled || *status == Status::from(Error::Stopped);
            if !is_ordinary_end {
                log_refusal(self.origin, &status.text);
            }
        })
    }

    /// A client that stops reading keeps its version of the shared endpoints alive, so each stream is charged for them.
    async fn charge(&self, mut chunks: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
        let bytes = chunks.iter().map(Bytes::len).sum();
        if bytes > UNCHARGED_BYTES
            && let Some(last) = chunks.pop()
        {
            let charge = self.access.retry_for_memory(|| self.access.memory().charge(Pool::Replies, bytes)).await?;
            // The bytes count against the memory budget and the connection's backlog until the last chunk is dropped.
            chunks.push(attach(last, (charge, self.backlog.add(bytes))));
        }
        self.access.sent(bytes);
        Ok(chunks)
    }

    async fn wait_for_response(&mut self) -> Result<Option<Vec<Bytes>>, Status> {
        loop {
            let catalog = self.access.catalog()?;
            let current = self.access.refresh(&self.principal)?;
            // A caller includes the revision of its permissions.
            if current.caller() != self.principal.caller() {
                self.subscriptions.recheck_all();
            }
            self.principal = current;

            let may_read = |name: &str| self.principal.may_read(name);
            let next = || {
                self.subscriptions.next_response(catalog, &may_read, &|service| self.principal.visible_part(service))
            };
            let response = self.access.measure(next);
            resize(self.access.memory(), &mut self.subscriptions_charge, self.subscriptions.bytes())?;
            if response.is_some() {
                return Ok(response);
            }

            // Only the time since the stream opened counts, so a new stream to a stale member is not ended at once.
            let stale_for = self.opened.elapsed().min(self.access.registry().staleness());
            if stale_for > CUT_OFF_AFTER {
                return Err(CUT_OFF);
            }

            tokio::select! {
                request = self.requests.next() => match request.transpose()? {
                    Some(request) => {
                        self.access.received(request.len());
                        self.access.measure(|| self.subscriptions.handle(request))?;
                    }
                    None => return Ok(None),
                },
                () = async {
                    tokio::time::sleep_until(self.merge_until.into()).await;
                    self.subscriptions.changed(catalog).await;
                } => {
                    self.access.measure(|| self.subscriptions.collect_changes(catalog));
                    self.merge_until = end_of_merge_interval();
                }
                () = tokio::time::sleep(PERMISSION_POLL_INTERVAL) => {}
                () = self.access.stopping() => return Err(Error::Stopped.into()),
            }
        }
    }
}

/// Makes `charge` cover `bytes`, or fails if the budget has no room for them.
fn resize(budget: &Budget, charge: &mut Charge, bytes: usize) -> Result<(), Status> {
    let bytes = if bytes > UNCHARGED_BYTES { bytes } else { 0 };
    if bytes > charge.bytes() {
        // A subscription may live for days, so it must leave the reserve for small charges to watch events.
        budget.check(Pool::Watches, bytes - charge.bytes())?;
    }
    charge.set(bytes);
    Ok(())
}

/// All streams use the same intervals, so that they read the same version of a service and share its encoding.
fn end_of_merge_interval() -> Instant {
    static FIRST_BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let past_intervals = FIRST_BEGAN.elapsed().div_duration_f64(MERGE_INTERVAL).floor();
    *FIRST_BEGAN + MERGE_INTERVAL.mul_f64(past_intervals + 1.0)
}
