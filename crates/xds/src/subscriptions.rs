//! Tracks the resources that one client has requested and received.
//!
//! Each request names all wanted resources of its type. A response is due only for a new name, for changed endpoints,
//! or for a changed list of services if the client wants all clusters. So neither an ACK nor a NACK causes one.
//!
//! The stream passes each request to [`Subscriptions::handle`], sends what [`Subscriptions::next_response`] returns,
//! and then waits in [`Subscriptions::changed`]. Resources come from the *catalog*, the member's in-memory copy of all
//! services. Its *indexes* are version numbers: one for each service, and a *registration index* for the set of
//! registered instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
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
    resources::{self, CLUSTER, ENDPOINTS, LISTENER},
};

const MAX_NAMES: usize = 2_048;
const MAX_LOGGED_BYTES: usize = 512;
/// Further endpoints go into the next response, because clients limit a message to 4 MiB.
const RESPONSE_BYTES: usize = 1 << 20;

/// Removes the instances on nodes that are hidden from the client.
type VisiblePart<'a> = &'a dyn Fn(Arc<Service>) -> Option<Arc<Service>>;

/// A subscription to listeners or clusters. Each is built from its name alone, so only the set of names can change.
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
    fn take_due(&mut self, build: fn(&str) -> Bytes) -> Option<Vec<Bytes>> {
        std::mem::take(&mut self.is_due).then(|| self.names.iter().map(|name| build(name)).collect())
    }
}

/// The endpoints that a client has for one service, and the state that they reflect.
#[derive(Default)]
struct Sent {
    /// The service's index in the catalog.
    index: i64,
    resource: Bytes,
}

#[derive(Default)]
pub(crate) struct Subscriptions {
    listeners: NameSubscription,
    clusters: NameSubscription,
    /// The names in the last request for clusters, without `*`. `None` until a request has had any name.
    named_clusters: Option<BTreeSet<String>>,
    wants_all_clusters: bool,
    /// The registration index from which the clusters of all services were listed.
    listed_at: i64,
    /// The type of a request that names none. Empty if requests must name one.
    default_type: &'static str,
    endpoints: BTreeMap<String, Sent>,
    nonce: u64,
    /// Only a stream's first rejection is logged.
    has_rejected: bool,
}

impl Subscriptions {
    pub(crate) fn with_default_type(default_type: &'static str) -> Self {
        Self { default_type, ..Self::default() }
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
            let reason = &detail.message[..detail.message.floor_char_boundary(MAX_LOGGED_BYTES)];
            tracing::warn!(reason, "xDS client rejected an update");
        }

        let names: BTreeSet<String> = request.resource_names.into_iter().collect();
        let type_url: &str = if request.type_url.is_empty() { self.default_type } else { &request.type_url };
        match type_url {
            LISTENER => self.listeners.request(names),
            CLUSTER => self.request_clusters(names),
            ENDPOINTS => {
                self.endpoints.retain(|name, _| names.contains(name));
                for name in names {
                    self.endpoints.entry(name).or_default();
                }
            }
            "" => return Err(invalid("type_url is required".to_owned())),
            // A server signals that it lacks a resource by not sending it.
            _ => {}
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
        // For a client that wants all clusters, `list_all_clusters` sets the names before each response.
        if !wants_all {
            self.clusters.request(names);
        }
    }

    /// Subscribes a client that wants all clusters to those of the services that it may now read.
    fn list_all_clusters(&mut self, catalog: &Catalog, may_read: &dyn Fn(&str) -> bool) {
        self.listed_at = catalog.registration_index();
        let mut names = self.named_clusters.clone().unwrap_or_default();
        let services = catalog.services();
        names.extend(services.iter().map(|service| service.name()).filter(|name| may_read(name)).map(str::to_owned));
        self.clusters.is_due |= names != self.clusters.names;
        self.clusters.names = names;
    }

    /// Makes the next response compare all endpoints again. New permissions can change them without changing an index.
    pub(crate) fn recheck_endpoints(&mut self) {
        self.endpoints.values_mut().for_each(|sent| sent.index = 0);
    }

    /// Returns the chunks of a response, if one is due. A service that the client may not read looks unknown.
    pub(crate) fn next_response(
        &mut self,
        catalog: &Catalog,
        may_read: &dyn Fn(&str) -> bool,
        visible_part: VisiblePart<'_>,
    ) -> Option<Vec<Bytes>> {
        if self.wants_all_clusters {
            self.list_all_clusters(catalog, may_read);
        }
        let (type_url, mut chunks) = if let Some(listeners) = self.listeners.take_due(resources::listener) {
            (LISTENER, listeners)
        } else if let Some(clusters) = self.clusters.take_due(resources::cluster) {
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
            let (index, service) = catalog.lookup(name, may_read);
            if index == sent.index || bytes >= RESPONSE_BYTES {
                continue;
            }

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
        let waits = self.endpoints.iter().map(|(name, sent)| Box::pin(catalog.service_changed(name, sent.index)));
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
