//! `/sd/prometheus`: the registry's instances in the format of Prometheus' HTTP service discovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use conclave_api::{Admitted, Credentials, Gate, Operation, OperationKind, Protocol, Status};
use conclave_node::metrics::{Kind, Text};
use conclave_registry::{Health, Instance, Service};
use conclave_state::{
    error::Code,
    memory::{Backlog, attach},
};
use http::{HeaderValue, Response, StatusCode, header, request::Parts};
use serde::{Serialize, Serializer};

use super::{plain, reply};
use crate::gateway::http_status;

#[derive(Debug, Default)]
pub struct Metrics {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

impl Metrics {
    pub(super) fn write(&self, text: &mut Text) {
        text.family("conclave_http_sd_requests_total", Kind::Counter, "Requests for Prometheus targets, by result.");
        text.sample(&[("result", "ok")], self.succeeded.load(Relaxed));
        text.sample(&[("result", "error")], self.failed.load(Relaxed));
    }
}

/// The endpoint of one runtime.
pub(super) struct HttpSd {
    /// Admits requests. Only an admitted request can read the registry.
    pub(super) gate: Gate,
    pub(super) metrics: Arc<Metrics>,
}

impl HttpSd {
    pub(super) async fn call(&self, parts: &Parts) -> Response<Bytes> {
        match self.serve(parts).await {
            Ok(body) => {
                self.metrics.succeeded.fetch_add(1, Relaxed);
                // The body counts as waiting for the client until it is dropped, so that a stalled client can be detected.
                let pending = parts.extensions.get::<Backlog>().map(|backlog| backlog.add(body.len()));
                reply(StatusCode::OK, "application/json", attach(body, pending))
            }
            Err(status) => {
                self.metrics.failed.fetch_add(1, Relaxed);
                let mut response = plain(http_status(status.code), format!("{}\n", status.text));
                if status.code == Code::Unauthenticated {
                    let challenge = HeaderValue::from_static("Basic realm=\"conclave\"");
                    response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
                }
                response
            }
        }
    }

    async fn serve(&self, parts: &Parts) -> Result<Bytes, Status> {
        let operation =
            Operation { protocol: Protocol::Prometheus, name: "targets", kind: OperationKind::Read, key: &"" };
        let admitted = self.gate.admit(&Credentials::from_request(parts), operation).await?;
        let reply = admitted.serve(pin!(Self::targets(&admitted, parts))).await;

        admitted.sent(reply.as_ref().map_or(0, Bytes::len));
        admitted.end(reply.as_ref().map_or_else(|status| status.code, |_| Code::Ok));
        reply
    }

    async fn targets(admitted: &Admitted, parts: &Parts) -> Result<Bytes, Status> {
        let principal = admitted.principal();
        let filter = Filter::parse(parts.uri.query().unwrap_or_default())?;
        if let Some(name) = filter.services.iter().find(|name| !principal.may_read(name)) {
            let text = format!("conclave: listing this service needs read permission on the key prefix \"{name}/\"");
            return Err(Status::with(Code::PermissionDenied, text));
        }
        let catalog = admitted.catalog()?;
        let readable: Vec<_> = if filter.services.is_empty() {
            catalog.services().into_iter().filter(|service| principal.may_read(service.name())).collect()
        } else {
            filter.services.iter().filter_map(|name| catalog.service(name)).collect()
        };
        let services = readable.into_iter().filter_map(|service| principal.visible_part(service)).collect();
        let groups = Groups { services, filter };
        admitted.json_reply(move |out| out.encode(&groups)).await
    }
}

#[derive(Default)]
struct Filter {
    services: BTreeSet<String>,
    tags: BTreeSet<String>,
    passing: bool,
}

impl Filter {
    /// Rejects unknown parameters, because ignoring a misspelt one would list every instance.
    fn parse(query: &str) -> Result<Self, Status> {
        let mut filter = Self::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let invalid = || {
                let text =
                    format!("conclave: invalid parameter {name}={value}; use service=NAME, tag=TAG or passing=true");
                Status::with(Code::InvalidArgument, text)
            };
            let given = (!value.is_empty()).then(|| value.to_string());
            match &*name {
                "service" => filter.services.extend(given),
                "tag" => filter.tags.extend(given),
                "passing" => {
                    // A bare `?passing` means true.
                    filter.passing = given.is_none() || conclave_net::value::boolean(&value).ok_or_else(invalid)?
                }
                _ => return Err(invalid()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, instance: &Instance) -> bool {
        (!self.passing || instance.health() == Health::Passing) && self.tags.iter().all(|tag| instance.has_tag(tag))
    }
}

/// Serializes one target group for each matching instance.
struct Groups {
    services: Vec<Arc<Service>>,
    filter: Filter,
}

impl Serialize for Groups {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let instances = self.services.iter().flat_map(|service| service.instances()).map(Arc::as_ref);
        serializer.collect_seq(instances.filter(|instance| self.filter.matches(instance)).map(Group::of))
    }
}

#[derive(Serialize)]
struct Group {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
}

impl Group {
    fn of(instance: &Instance) -> Self {
        let address = instance.address();
        // The outer commas let a relabeling rule match `,tag,` at any position.
        let tags = format!(",{},", instance.tags.join(","));
        let built_in: [(&str, &str); 6] = [
            ("service", &instance.service),
            ("id", &instance.id),
            ("node", &instance.node),
            ("zone", &instance.zone),
            ("health", instance.health().as_str()),
            ("tags", &tags),
        ];
        let mut labels =
            BTreeMap::from(built_in.map(|(name, value)| (format!("__meta_conclave_{name}"), value.to_owned())));
        for (key, value) in &instance.meta {
            // One invalid label name makes Prometheus reject the whole list.
            let name = key.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            labels.insert(format!("__meta_conclave_meta_{name}"), value.to_string());
        }
        // An instance without a port has port 0, and is listed by its host alone.
        Self { targets: [address.strip_suffix(":0").unwrap_or(&address).to_owned()], labels }
    }
}
