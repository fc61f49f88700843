//! The HTTP endpoints during recovery, when the store is unavailable. They report the member as live but not ready,
//! with the reason.

use std::sync::Arc;

use bytes::Bytes;
use conclave_node::{
    metrics::{self, Kind, Text},
    startup::recovery::Recovery,
};
use conclave_state::version;
use http::{Method, Request, Response, StatusCode};

use super::{EndpointSet, health::Selection, not_allowed, not_found, plain, reply};

/// The HTTP handler of a recovering member.
#[derive(Clone)]
pub struct Recovering {
    recovery: Arc<Recovery>,
}

impl Recovering {
    #[must_use]
    pub fn new(recovery: Arc<Recovery>) -> Self {
        Self { recovery }
    }

    #[must_use]
    pub fn call<B>(&self, endpoint_set: EndpointSet, request: &Request<B>) -> Response<Bytes> {
        let path = request.uri().path();
        let probe = path.strip_prefix('/').unwrap_or("");
        let selection = Selection::parse(probe);
        let for_clients = selection.is_some() || matches!(path, "/health" | "/metrics");
        if path != "/version" && !(for_clients && endpoint_set == EndpointSet::Client) {
            return not_found();
        }
        if request.method() != Method::GET {
            return not_allowed();
        }
        match path {
            "/version" => {
                let body = format!(
                    "{{\"etcdserver\":\"{}\",\"etcdcluster\":\"not_decided\",\"storage\":\"unknown\"}}",
                    version::ETCD
                );
                reply(StatusCode::OK, "application/json", body)
            }
            "/metrics" => {
                let content_type = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
                reply(StatusCode::OK, content_type, metrics())
            }
            "/health" => {
                let reason = serde_json::Value::from(self.recovery.text());
                plain(StatusCode::SERVICE_UNAVAILABLE, format!("{{\"health\":\"false\",\"reason\":{reason}}}\n"))
            }
            // A failed liveness probe would restart the member, and its recovery with it.
            _ if selection.is_some_and(|selection| selection.kind == "livez") => plain(StatusCode::OK, "ok\n"),
            _ => plain(StatusCode::SERVICE_UNAVAILABLE, format!("[-]recovering failed: {}\n\n", self.recovery.text())),
        }
    }
}

fn metrics() -> String {
    let mut text = Text::new();
    text.single(super::metrics::RECOVERING.0, Kind::Gauge, super::metrics::RECOVERING.1, 1);
    let help = "Whether or not a leader exists. 1 is existence, 0 is not.";
    text.single("etcd_server_has_leader", Kind::Gauge, help, 0);
    let help = "Whether or not this member is a leader. 1 if is, 0 otherwise.";
    text.single("etcd_server_is_leader", Kind::Gauge, help, 0);
    metrics::process(&mut text);
    text.finish()
}
