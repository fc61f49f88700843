//! The HTTP endpoints of a member that has not started yet. They report the member as live but not ready,
//! with the reason.

use std::sync::Arc;

use bytes::Bytes;
use conclave_node::{
    metrics::{self, Kind, Text},
    startup::recovery::Recovery,
};
use conclave_state::version;
use http::{Method, Request, Response, StatusCode};

use super::{
    health::{self, Selection},
    not_allowed, not_found, plain, reply,
};

/// What a starting member is doing.
#[derive(Clone)]
pub enum Starting {
    Phase(&'static str),
    Recovering(Arc<Recovery>),
}

impl Starting {
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        matches!(self, Self::Recovering(_))
    }

    /// Why the member is not ready.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Phase(phase) => format!("the member is starting: {phase}"),
            Self::Recovering(recovery) => recovery.text(),
        }
    }

    #[must_use]
    pub fn call<B>(&self, request: &Request<B>) -> Response<Bytes> {
        let path = request.uri().path();
        let probes = Selection::parse(path.strip_prefix('/').unwrap_or(""));
        if probes.is_none() && !matches!(path, "/version" | "/health" | "/metrics") {
            return not_found();
        }
        if request.method() != Method::GET {
            return not_allowed(&Method::GET);
        }

        let query = request.uri().query().unwrap_or("");
        let is_serializable = health::values(query, "serializable").any(|value| value == "true");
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
                reply(StatusCode::OK, content_type, metrics(self.is_recovering()))
            }
            // Manifests that are older than `/livez` use this as their liveness probe.
            "/health" if is_serializable => plain(StatusCode::OK, "{\"health\":\"true\",\"reason\":\"\"}"),
            "/health" => {
                let reason = serde_json::Value::from(self.reason());
                plain(StatusCode::SERVICE_UNAVAILABLE, format!("{{\"health\":\"false\",\"reason\":{reason}}}\n"))
            }
            // A failed liveness probe would restart the member, and its work with it.
            _ if probes.is_some_and(|probes| probes.kind == "livez") => plain(StatusCode::OK, "ok\n"),
            _ => {
                let check = if self.is_recovering() { "recovering" } else { "starting" };
                plain(StatusCode::SERVICE_UNAVAILABLE, format!("[-]{check} failed: {}\n\n", self.reason()))
            }
        }
    }
}

fn metrics(is_recovering: bool) -> String {
    let mut text = Text::new();
    let (name, help) = super::metrics::RECOVERING;
    text.single(name, Kind::Gauge, help, i32::from(is_recovering));
    let help = "Whether or not a leader exists. 1 is existence, 0 is not.";
    text.single("etcd_server_has_leader", Kind::Gauge, help, 0);
    let help = "Whether or not this member is a leader. 1 if is, 0 otherwise.";
    text.single("etcd_server_is_leader", Kind::Gauge, help, 0);
    metrics::process(&mut text);
    text.finish()
}
