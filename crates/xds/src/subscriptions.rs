//! Tracks the resources that one client has requested and received.
//!
//! Each request names all wanted resources of its type. A response is due only for a new name, for changed endpoints,
//! or for changed services or protocols if the client wants all clusters. So neither an ACK nor a NACK causes one.
//!
//! The stream passes each request to [`Subscriptions::handle`], sends what [`Subscriptions::next_response`] returns,
//! and then waits in [`Subscriptions::changed`]. A change becomes due only with [`Subscriptions::collect_changes`], so
//! the stream decides how many are merged.
//!
//! Resources come from the *catalog*, the member's in-memory copy of all services. Its *indexes* are version numbers:
//! one for each service, and a *registration index* for the set of registered instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    net::SocketAddr,
    sync::Arc,
    task::Poll,
};

use bytes::Bytes;
use conclave_api::Status;
use conclave_registry::{Catalog, Service, consul_records::Topic};
use conclave_state::error::Code;
use prost::Message;

use crate::{
    envoy::{DiscoveryRequest, DiscoveryResponse},
    refusals::{log_refusal, shortened},
    resources::{self, CLUSTER, ENDPOINTS, LISTENER},
};

const MAX_NAMES: usize = 4_096;
/// Envoy names all its clusters in one request for endpoints. This leaves room for those in its own configuration.
const MAX_WILDCARD_CLUSTERS: usize = 4_000;
/// An estimate of the memory for a name's place in a collection.
const NAME_OVERHEAD_BYTES: usize = 64;
/// The same for a service's [`Sent`], and for the future that waits for its change.
const ENDPOINTS_OVERHEAD_BYTES: usize = 384;
/// Stands for an index if the catalog must be read again for the next response.
const OUTDATED: i64 = 0;
/// Further endpoints go into the next response, because clients limit a message to 4 MiB.
const RESPONSE_BYTES: usize = 1 << 20;

/// Removes the instances on nodes that are hidden from the client.
type VisiblePart<'a> = &'a dyn Fn(Arc<Service>) -> Option<Arc<Service>>;

/// A subscription to listeners or clusters.
#[derive(Default)]
struct NameSubscription {
    names: BTreeSet<String>,
    is_due: bool,
}

impl NameSubscription {
    fn request(&mut self, names: BTreeSet<String>) {
        self.is_due |= !names.is_subset(&self.names);
        self.names = names;
    }

    /// Returns all resources if a response is due, because a client deletes those that a response omits.
    fn take_due(&mut self, build: impl Fn(&str) -> Bytes) -> Option<Vec<Bytes>> {
        std::mem::take(&mut self.is_due).then(|| self.names.iter().map(|name| build(name)).collect())
    }
}

/// The endpoints that a client has for one service, and the state that they reflect.
#[derive(Default)]
struct Sent {
    /// The service's index in the catalog, or [`OUTDATED`].
    index: i64,
    resource: Bytes,
}

#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct Subscriptions {
    listeners: NameSubscription,
    has_requested_listeners: bool,
    clusters: NameSubscription,
    /// The names in the last request for clusters, without `*`. `None` until a request has had any name.
    named_clusters: Option<BTreeSet<String>>,
    wants_all_clusters: bool,
    /// The clusters that were last listed with HTTP/2. gRPC clients, which name their clusters, always use it.
    http2_clusters: BTreeSet<String>,
    /// The registration index from which the clusters of all services were listed, or [`OUTDATED`].
    listed_at: i64,
    /// The last list left services out.
    omits_clusters: bool,
    /// The type of a request that names none. Empty if requests must name one.
    default_type: &'static str,
    endpoints: BTreeMap<String, Sent>,
    nonce: u64,
    /// Only a stream's first rejection is logged.
    has_rejected: bool,
    /// The client's address, for the log.
    origin: Option<SocketAddr>,
}

impl Subscriptions {
    pub(crate) fn new(default_type: &'static str, origin: Option<SocketAddr>) -> Self {
        Self { default_type, origin, ..Self::default() }
    }

    /// Estimates the memory that the subscriptions take.
    pub(crate) fn bytes(&self) -> usize {
        let names = self.listeners.names.iter().chain(&self.clusters.names).chain(self.named_clusters.iter().flatten());
        let names = names.chain(&self.http2_clusters);
        // An unknown service's name is also in its resource, and in the catalog's table of watchers.
        let endpoints = self.endpoints.keys().map(|name| 3 * name.len() + ENDPOINTS_OVERHEAD_BYTES);
        names.map(|name| name.len() + NAME_OVERHEAD_BYTES).chain(endpoints).sum()
    }

    pub(crate) fn handle(&mut self, request: Bytes) -> Result<(), Status> {
        let invalid = |reason| Status::with(Code::InvalidArgument, format!("conclave: invalid xDS request: {reason}"));
        let request = DiscoveryRequest::decode(request).map_err(|error| invalid(error.to_string()))?;
        if request.resource_names.len() > MAX_NAMES {
            return Err(invalid(format!("more than {MAX_NAMES} resource names")));
        }
        if let Some(detail) = request.error_detail
            && !self.has_rejected
        {
            self.has_rejected = true;
            tracing::warn!(reason = shortened(&detail.message), "xDS client rejected an update");
        }

        let names: BTreeSet<String> = request.resource_names.into_iter().collect();
        let type_url: &str = if request.type_url.is_empty() { self.default_type } else { &request.type_url };
        match type_url {
            LISTENER => {
                // An empty list after named listeners only unsubscribes from them.
                if names.is_empty() && !self.has_requested_listeners {
                    log_refusal(self.origin, "a wildcard subscription to listeners is not supported");
                }
                self.has_requested_listeners = true;
                self.listeners.request(names);
            }
            CLUSTER => self.request_clusters(names),
            ENDPOINTS => {
                self.endpoints.retain(|name, _| names.contains(name));
                for name in names {
                    self.endpoints.entry(name).or_default();
                }
            }
            "" => return Err(invalid("type_url is required".to_owned())),
            // A server signals that it lacks a resource by not sending it.
            _ => log_refusal(self.origin, &format!("unsupported resource type {type_url}")),
        }
        Ok(())
    }

    /// Handles a request for clusters. xDS gives its list of names these meanings:
    ///
    /// - A list with `*` asks for the clusters of all services, besides the named ones.
    /// - An empty list does too, if the client has never sent a name. Otherwise it unsubscribes from all.
    /// - Any other list asks for exactly those clusters.
    fn request_clusters(&mut self, mut names: BTreeSet<String>) {
        let has_never_named = names.is_empty() && self.named_clusters.is_none();
        let has_wildcard = names.remove("*");
        let wants_all = has_never_named || has_wildcard;

        // Envoy waits for the first response, even if there are no services.
        self.clusters.is_due |= wants_all && !self.wants_all_clusters;
        self.wants_all_clusters = wants_all;
        self.named_clusters = (!has_never_named).then(|| names.clone());
        // For a client that wants all clusters, `list_all_clusters` sets the names before the next response.
        if wants_all {
            self.listed_at = OUTDATED;
        } else {
            self.clusters.request(names);
        }
    }

    /// Subscribes a client that wants all clusters to those of the services that it may now read.
    fn list_all_clusters(&mut self, catalog: &Catalog, may_read: &dyn Fn(&str) -> bool) {
        self.listed_at = catalog.registration_index();
        let mut names = self.named_clusters.clone().unwrap_or_default();
        let services = catalog.services();
        let readable = services.iter().map(|service| service.name()).filter(|name| may_read(name));

        // At the limit, a new service must not displace one to which the client is sending traffic.
        let (offered, new): (Vec<_>, Vec<_>) =
            readable.filter(|name| !names.contains(*name)).partition(|name| self.clusters.names.contains(*name));
        let mut candidates = offered.into_iter().chain(new);
        let room = MAX_WILDCARD_CLUSTERS.saturating_sub(names.len());
        names.extend(candidates.by_ref().take(room).map(str::to_owned));

        let omitted = candidates.next();
        if let Some(name) = omitted
            && !self.omits_clusters
        {
            let reason = format!(
                "a wildcard subscription gets only {MAX_WILDCARD_CLUSTERS} clusters, so services such as {name} are \
                 left out; let the client's user read fewer services"
            );
            log_refusal(self.origin, &reason);
        }
        self.omits_clusters = omitted.is_some();

        self.clusters.is_due |= names != self.clusters.names;
        self.clusters.names = names;
        self.choose_protocols(&services, may_read);
    }

    /// Finds the listed clusters that speak HTTP/2, and makes those whose protocol has changed due.
    fn choose_protocols(&mut self, services: &[Arc<Service>], may_read: &dyn Fn(&str) -> bool) {
        let labelled = services.iter().filter(|service| resources::speaks_http2(service)).map(|service| service.name());
        let listed = labelled.filter(|name| self.clusters.names.contains(*name) && may_read(name));
        let http2_clusters: BTreeSet<_> = listed.map(str::to_owned).collect();

        for name in http2_clusters.symmetric_difference(&self.http2_clusters) {
            self.clusters.is_due = true;
            // Envoy uses a changed cluster only after it has received the endpoints again.
            if let Some(sent) = self.endpoints.get_mut(name) {
                *sent = Sent::default();
            }
        }
        self.http2_clusters = http2_clusters;
    }

    /// Makes the next response compare all resources again. New permissions can change them without changing an index.
    pub(crate) fn recheck_all(&mut self) {
        self.listed_at = OUTDATED;
        self.endpoints.values_mut().for_each(|sent| sent.index = OUTDATED);
    }

    /// Makes the next response include what has changed in the catalog.
    pub(crate) fn collect_changes(&mut self, catalog: &Catalog) {
        if self.listed_at != catalog.registration_index() {
            self.listed_at = OUTDATED;
        }
        for (name, sent) in &mut self.endpoints {
            let (index, _) = catalog.lookup_paced(name, &|_| true);
            if index != sent.index {
                sent.index = OUTDATED;
            }
        }
    }

    /// Returns the chunks of a response, if one is due. A service that the client may not read looks unknown.
    pub(crate) fn next_response(
        &mut self,
        catalog: &Catalog,
        may_read: &dyn Fn(&str) -> bool,
        visible_part: VisiblePart<'_>,
    ) -> Option<Vec<Bytes>> {
        if self.wants_all_clusters && self.listed_at == OUTDATED {
            self.list_all_clusters(catalog, may_read);
        }
        let cluster = |name: &str| resources::cluster(name, self.http2_clusters.contains(name));
        let (type_url, mut chunks) = if let Some(listeners) = self.listeners.take_due(resources::listener) {
            (LISTENER, listeners)
        } else if let Some(clusters) = self.clusters.take_due(cluster) {
            (CLUSTER, clusters)
        } else {
            (ENDPOINTS, self.take_changed_endpoints(catalog, may_read, visible_part)?)
        };

        self.nonce += 1;
        let version_info = catalog.index().to_string();
        let nonce = self.nonce.to_string();
        // Concatenated protobuf messages decode as one, so the remaining fields can follow the encoded resources.
        let envelope = DiscoveryResponse { version_info, nonce, type_url: type_url.to_owned(), resources: Vec::new() };
        chunks.push(envelope.encode_to_vec().into());
        Some(chunks)
    }

    /// Returns the endpoints that differ from those that the client has, and records them as sent.
    ///
    /// A service's index is recorded even if its resource is the same, or `changed` would keep completing at once. A
    /// service that does not fit this response keeps its old record, so the next call finds it again.
    fn take_changed_endpoints(
        &mut self,
        catalog: &Catalog,
        may_read: &dyn Fn(&str) -> bool,
        visible_part: VisiblePart<'_>,
    ) -> Option<Vec<Bytes>> {
        let mut changed = Vec::new();
        let mut bytes = 0;
        for (name, sent) in &mut self.endpoints {
            if sent.index != OUTDATED || bytes >= RESPONSE_BYTES {
                continue;
            }

            let (index, service) = catalog.lookup_paced(name, may_read);
            let resource = resources::endpoints(name, service.and_then(visible_part).as_deref());
            if resource != sent.resource {
                bytes += resource.len();
                changed.push(resource.clone());
            }
            *sent = Sent { index, resource };
        }
        (!changed.is_empty()).then_some(changed)
    }

    /// Completes when a subscribed service has changed since the last call of [`Self::next_response`].
    pub(crate) async fn changed(&self, catalog: &Catalog) {
        let waits = self.endpoints.iter().map(|(name, sent)| {
            Box::pin(async move {
                catalog.service_changed(name, sent.index).await;
                catalog.released(name, sent.index).await;
            })
        });
        let mut waits: Vec<_> = waits.collect();
        let endpoints = poll_fn(|cx| {
            if waits.iter_mut().any(|wait| wait.as_mut().poll(cx).is_ready()) { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::select! {
            () = endpoints => {}
            () = catalog.topic_changed(Topic::Registrations, self.listed_at), if self.wants_all_clusters => {}
        }
    }
}
