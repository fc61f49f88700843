//! Routes each request to gRPC, the JSON gateway, the web console or a plain HTTP page such as `/health`.
//!
//! Each worker thread has one [`Service`], and calls [`Service::call`] for every request of its connections.

use std::rc::Rc;

use conclave_api::{Api, Origin};
use conclave_state::memory::Budget;
use http::{Method, Request, Response, Version};

use crate::{
    console::{self, Console},
    gateway::{self, Gateway},
    http::{EndpointSet, Http},
    transport::{self, Body, Incoming},
};

/// The handlers for a connection's requests.
pub(crate) struct Service {
    /// `None` on ports that do not serve gRPC clients.
    pub(crate) api: Option<Rc<Api>>,
    /// `None` if the gateway is disabled or HTTP is served on another port.
    pub(crate) gateway: Option<Gateway>,
    /// `None` if the console is disabled or HTTP is served on another port.
    pub(crate) console: Option<Console>,
    pub(crate) http: Http,
    /// Which of the plain HTTP pages this port serves.
    pub(crate) endpoint_set: EndpointSet,
}

impl Service {
    /// Returns the clients' memory budget, if this port serves clients.
    pub(crate) fn memory(&self) -> Option<&Budget> {
        let api_memory = self.api.as_ref().map(|api| api.memory());
        api_memory.or(self.gateway.as_ref().map(Gateway::memory)).or(self.console.as_ref().map(Console::memory))
    }

    /// Routes a request to gRPC, the JSON gateway or a page.
    ///
    /// All requests of a connection share `connection_state`. Besides the writes in flight, it holds the client's
    /// address and the *backlog*: the bytes that only this client can free, by reading or sending.
    pub(crate) async fn call(
        self: Rc<Self>,
        mut request: Request<Incoming>,
        connection_state: conclave_api::ConnectionState,
    ) -> Response<Body> {
        if let Some(api) = &self.api
            && for_grpc(&request)
        {
            return transport::serve(Rc::clone(api), request, connection_state).await;
        }

        request.extensions_mut().insert(connection_state.backlog().clone());
        if let Some(origin) = connection_state.origin() {
            request.extensions_mut().insert(Origin(origin));
        }
        // Box the rare cases to keep the common future small.
        match &self.gateway {
            Some(gateway) if gateway::is_path(request.uri().path()) => {
                let (parts, body) = request.into_parts();
                Box::pin(self.http.access().serve_if_allowed(&parts, gateway.call(&parts, body))).await
            }
            _ => Box::pin(self.serve_page(request))
                .await
                .map(|body| body.record_reads_in(connection_state.backlog().clone())),
        }
    }

    async fn serve_page(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path();
        let is_console = console::is_path(path) || (path == "/" && request.method() == Method::GET);
        let console = match &self.console {
            Some(console) if is_console => console,
            _ => return self.http.call(self.endpoint_set, request).await.map(Body::full),
        };
        let (parts, body) = request.into_parts();
        console.serve(&parts, body).await
    }
}

/// Returns whether to route the request to gRPC.
///
/// etcd routes all plaintext HTTP/2 to gRPC, but only gRPC requests under TLS. Conclave always serves plain GETs and
/// the paths of the gateway and the console as HTTP, which is harmless.
pub(crate) fn for_grpc<B>(request: &Request<B>) -> bool {
    let plain = || request.method() == Method::GET || has_json_api(request.uri().path());
    request.version() == Version::HTTP_2 && (conclave_api::is_grpc(request.headers()) || !plain())
}

fn has_json_api(path: &str) -> bool {
    gateway::is_path(path) || console::is_path(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_requests_are_recognized() {
        const GRPC: &str = "application/grpc+proto";
        const JSON: &str = "application/json";
        for (version, method, path, content, expected) in [
            (Version::HTTP_2, Method::POST, "/etcdserverpb.KV/Range", GRPC, true),
            // The gRPC layer reports the error in these.
            (Version::HTTP_2, Method::GET, "/etcdserverpb.KV/Range", GRPC, true),
            (Version::HTTP_2, Method::POST, "/etcdserverpb.KV/Range", JSON, true),
            (Version::HTTP_2, Method::GET, "/health", JSON, false),
            // `curl` sends these over TLS.
            (Version::HTTP_2, Method::POST, "/v3/kv/range", JSON, false),
            (Version::HTTP_2, Method::OPTIONS, "/v3/kv/range", JSON, false),
            (Version::HTTP_11, Method::POST, "/v3/kv/range", JSON, false),
            (Version::HTTP_11, Method::POST, "/etcdserverpb.KV/Range", GRPC, false),
        ] {
            let request = Request::builder().version(version).method(&method).uri(path).header("content-type", content);
            let request = request.body(()).expect("a request");
            assert_eq!(for_grpc(&request), expected, "{version:?} {method} {path} {content}");
        }
    }
}
