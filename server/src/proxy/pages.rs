//! The proxy's HTTP endpoints: the cluster's `/health` and `/metrics`, and its own under `/proxy`.

use bytes::Bytes;
use conclave_node::metrics::{Kind, Text, process};
use conclave_state::error::Code;
use conclave_wire::etcdserverpb as pb;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use prost::Message;
use tokio::time::timeout;

use super::Proxy;
use crate::transport::Body;

/// Health check timeout, as in etcd's proxy.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

impl Proxy {
    /// Handles a non-gRPC request.
    pub async fn page(&self, method: &Method, path: &str) -> Response<Body> {
        let known = matches!(path, "/health" | "/metrics" | "/proxy/health" | "/proxy/metrics");
        if !known {
            return text(StatusCode::NOT_FOUND, "text/plain; charset=utf-8", "404 page not found\n");
        }
        if method != Method::GET {
            let mut response =
                text(StatusCode::METHOD_NOT_ALLOWED, "text/plain; charset=utf-8", "Method Not Allowed\n");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        match path {
            "/metrics" => match self.upstream.get(path).await {
                Ok(response) => response.map(Body::full),
                Err(_) => {
                    text(StatusCode::INTERNAL_SERVER_ERROR, "text/plain; charset=utf-8", "Internal server error\n")
                }
            },
            "/proxy/metrics" => text(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", self.metrics()),
            _ => self.health().await,
        }
    }

    /// Checks that a read reaches a member that has a leader.
    async fn health(&self) -> Response<Body> {
        // Any key will do: only a linearizable read's success matters.
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
        let no_headers = HeaderMap::new();
        let read = self.send_request("/etcdserverpb.KV/Range", &no_headers, range.into(), self.upstream.own_account());
        let failure = match timeout(TIMEOUT, read).await {
            Ok(Ok(_)) => None,
            // The member is up, but rejects anonymous reads.
            Ok(Err(status)) if matches!(status.code, Code::PermissionDenied | Code::InvalidArgument) => None,
            Ok(Err(status)) => Some(status.text.into_owned()),
            Err(_) => Some("context deadline exceeded".to_owned()),
        };
        let status = if failure.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let reason = failure.as_ref().map_or(String::new(), |failure| format!("GET ERROR:{failure}"));
        let body = serde_json::json!({ "health": failure.is_none().to_string(), "reason": reason });
        text(status, "application/json", body.to_string())
    }

    fn metrics(&self) -> String {
        let mut text = Text::new();
        for (name, kind, help, value) in [
            (
                "etcd_grpc_proxy_watchers_coalescing_total",
                Kind::Gauge,
                "Total number of current watchers coalescing",
                self.feeds.coalesced_watchers() as u64,
            ),
            (
                "etcd_grpc_proxy_events_coalescing_total",
                Kind::Counter,
                "Total number of events coalescing",
                self.feeds.shared_events.get(),
            ),
            (
                "etcd_grpc_proxy_cache_keys_total",
                Kind::Gauge,
                "Total number of keys/ranges cached",
                self.cache.count() as u64,
            ),
            ("etcd_grpc_proxy_cache_hits_total", Kind::Gauge, "Total number of cache hits", self.cache.hits.get()),
            (
                "etcd_grpc_proxy_cache_misses_total",
                Kind::Gauge,
                "Total number of cache misses",
                self.cache.misses.get(),
            ),
        ] {
            text.single(name, kind, help, value);
        }
        process(&mut text);
        text.finish()
    }
}

fn text(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
