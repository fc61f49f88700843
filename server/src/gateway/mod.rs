//! etcd's JSON gateway: serves etcd's methods at `POST /v3/…` for clients without gRPC.
//!
//! A JSON body is converted to gRPC messages and passed to [`transport::serve`], and the response is converted back.
//! Validation, authorization and metrics are therefore the same, and this module knows only each method's path
//! ([`routes`]).
//!
//! # Invariants
//!
//! - The mapping is protobuf's, derived by `prost-reflect` from the wire types' descriptors ([`json`]).
//! - A client certificate never identifies a user here (CVE-2018-16886). It is not forwarded and, as in etcd, one that
//!   names a user is rejected while authentication is enabled (process test `gateway::certificates_do_not_authenticate_gateway_calls`).
//! - Only the headers `Authorization`, `Grpc-Timeout` and `Grpc-Metadata-*` are forwarded. Cookies are not, so a
//!   cross-site request carries no credentials.
//! - A JSON message may be at most twice the maximum message size, since base64 adds a third. Large requests are
//!   converted on a reader thread. Responses are converted in small chunks as the client reads ([`transcode`]).
//!
//! # Request path
//! The connection first checks `http::Access`. The first message is then converted, and a stream's later ones as they
//! arrive ([`requests`]). A unary response is one object. A stream has one line per message, and the first determines
//! the HTTP status ([`replies`]). Browsers can also use WebSockets ([`websocket`]).
//!
//! References: grpc-gateway 2.29 `runtime/{mux,context,handler,errors}.go` and etcd 3.7.1 `server/embed/serve.go` for
//! client-visible behaviour; protobuf's "ProtoJSON format".

mod json;
mod old_bytes;
mod replies;
mod requests;
mod routes;
mod transcode;
mod websocket;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{rc::Rc, sync::Arc, time::Instant};

use bytes::Bytes;
use conclave_api::{Api, ConnectionState, Protocol, Readers, ReceivedAt, Shape, Status};
use conclave_net::tls;
use conclave_state::{
    error::Code,
    memory::{Backlog, Budget},
};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};

use self::{
    replies::{Lines, Replies},
    requests::{Requests, Stream},
    routes::Route,
};
use crate::transport::{self, Body, Incoming, framed};

pub use self::{routes::Routes, websocket::Upgrade};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The header in which etcd's gateway reports the underlying gRPC content type.
const GRPC_CONTENT_TYPE_HEADER: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-metadata-content-type"), HeaderValue::from_static("application/grpc"));

/// The gateway of one runtime.
#[derive(Clone)]
pub struct Gateway {
    api: Rc<Api>,
    routes: Arc<Routes>,
    readers: Arc<Readers>,
}

/// Returns whether `path` belongs to the gateway. etcd 3.3 clients use `/v3beta/`.
#[must_use]
pub fn is_path(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// Builds the response for a member that cannot serve.
#[must_use]
pub fn unavailable(reason: &str) -> Response<Body> {
    reject(&Status::with(Code::Unavailable, format!("conclave: {reason}")), /* streamed */ false)
}

impl Gateway {
    #[must_use]
    pub fn new(api: Rc<Api>, routes: Arc<Routes>, readers: Arc<Readers>) -> Self {
        Self { api, routes, readers }
    }

    #[must_use]
    pub fn memory(&self) -> &Budget {
        self.api.memory()
    }

    /// Handles any request to a gateway path, valid or not.
    pub async fn call<B>(&self, parts: &Parts, body: B) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        let user = parts.extensions.get().and_then(tls::PresentedCertificate::user).unwrap_or_default();
        if !user.is_empty() && self.api.is_auth_enabled() {
            return reject_certificate_user();
        }
        if websocket::is_requested(&parts.headers) {
            return websocket::begin(self, parts);
        }
        self.respond(parts, body).await
    }

    async fn respond<B>(&self, parts: &Parts, body: B) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        self.dispatch(self.routes.find(parts.uri.path()), parts, body)
            .await
            .unwrap_or_else(|status| reject(&status, /* streamed */ false))
    }

    /// Calls a route by its name, whatever the request's path. A client certificate is ignored.
    pub(crate) async fn call_route(&self, name: &str, parts: &Parts, body: Incoming) -> Response<Body> {
        self.dispatch(self.routes.get(name), parts, body)
            .await
            .unwrap_or_else(|status| reject(&status, /* streamed */ false))
    }

    async fn dispatch<B>(&self, route: Option<&Route>, parts: &Parts, body: B) -> Result<Response<Body>, Status>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        // The call starts only after its body has been read, which can include a long wait for memory.
        let received_at = ReceivedAt(Instant::now());
        let route = route.ok_or(Status::new(Code::NotFound, "Not Found"))?;
        if parts.method != Method::POST {
            return Err(Status::new(Code::Unimplemented, "Method Not Allowed"));
        }

        // The connection's backlog counts the bytes that wait for its client, to detect a stalled connection.
        let backlog: Backlog = parts.extensions.get().cloned().unwrap_or_default();
        let connection_state = ConnectionState::new(backlog.clone());
        let readers = Arc::clone(&self.readers);
        let mut request_body = Requests::new(
            body,
            self.max_request_bytes(),
            self.memory().clone(),
            backlog.clone(),
            route.request_type.clone(),
            readers,
        );
        if route.method.shape() != Shape::BidiStream {
            // Wait until the memory budget has room for the length that the request announces.
            request_body.reserve(&self.api, parts).await?;
        }
        let first = request_body.next().await?;
        // For a single-message request, keep the rest of the body until the response is ready. Dropping a partly read
        // body closes its connection.
        let (messages, _rest) = if route.method.shape() == Shape::BidiStream {
            (Body::other(Stream::new(first, request_body)), None)
        } else {
            // An empty body stands for an empty message.
            (Body::full(first.unwrap_or_else(|| framed(&()))), Some(request_body))
        };

        let mut request = grpc_request(route, parts, messages);
        request.extensions_mut().insert(received_at);
        let response = transport::serve(Rc::clone(&self.api), request, connection_state).await;
        if response.status() == StatusCode::BAD_REQUEST {
            // An invalid timeout is the only gRPC request error that the gateway can cause.
            let given = parts.headers.get(TIMEOUT).map_or(&b""[..], HeaderValue::as_bytes);
            let text = format!("invalid grpc-timeout: {}", String::from_utf8_lossy(given));
            return Err(Status::with(Code::InvalidArgument, text));
        }

        let streamed = route.method.shape() != Shape::Unary;
        let mut replies = Replies::new(response, route.response_type.clone(), streamed, self.memory().clone(), backlog);
        match replies.next().await {
            // More follows: further messages, or the rest of a large one.
            Ok(Some(line)) if streamed || replies.is_inside_message() => {
                Ok(ok_response(Body::other(Lines::new(line, replies))))
            }
            Ok(whole) => Ok(ok_response(Body::full(whole.unwrap_or_default()))),
            Err(status) => Ok(reject(&status, streamed)),
        }
    }

    /// Returns the maximum request size in bytes, allowing for JSON's overhead.
    fn max_request_bytes(&self) -> usize {
        self.api.max_message_bytes().saturating_mul(2)
    }
}

/// Runs `work` inline if `bytes` is small, and on the reader pool otherwise.
async fn offload<T: Send + 'static>(
    readers: &Readers,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    /// Converting this many bytes takes less than a millisecond.
    const INLINE_BYTES: usize = 64 * 1024;
    if bytes <= INLINE_BYTES { Ok(work()) } else { Ok(readers.run(work).await?) }
}

/// Builds the equivalent gRPC request.
fn grpc_request(route: &Route, Parts { uri, headers, extensions, .. }: &Parts, messages: Body) -> Request<Incoming> {
    let mut request = Request::new(messages.into());
    request.extensions_mut().clone_from(extensions);
    request.extensions_mut().insert(if is_path(uri.path()) { Protocol::Json } else { Protocol::Console });
    // Hide the certificate, so that it identifies no user.
    // The lack of a certificate stays visible, because `--client-cert-optional` serves a client without one only while
    // authentication is on.
    if matches!(extensions.get(), Some(tls::PresentedCertificate(Some(_)))) {
        request.extensions_mut().remove::<tls::PresentedCertificate>();
    }
    *request.method_mut() = Method::POST;
    *request.uri_mut() = route.uri.clone();

    let metadata = request.headers_mut();
    for (name, value) in headers {
        // Clients cannot set gRPC's reserved headers as metadata.
        let name = name.as_str().strip_prefix("grpc-metadata-").filter(|name| !name.starts_with("grpc-"));
        if let Some(name) = name.and_then(|name| HeaderName::from_bytes(name.as_bytes()).ok()) {
            metadata.append(name, value.clone());
        }
    }
    for name in [header::AUTHORIZATION, TIMEOUT] {
        if let Some(value) = headers.get(&name) {
            metadata.insert(name, value.clone());
        }
    }
    metadata.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request
}

fn ok_response(body: Body) -> Response<Body> {
    let mut response = json_response(StatusCode::OK, body);
    let (name, value) = GRPC_CONTENT_TYPE_HEADER;
    response.headers_mut().insert(name, value);
    response
}

fn json_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A status in JSON, with the HTTP status that goes with it. `streamed` selects the form for a line of a stream.
pub(crate) fn reject(status: &Status, streamed: bool) -> Response<Body> {
    let mut response = json_response(http_status(status.code), Body::full(json::rejection(status, streamed)));
    // If a limit caused the rejection, the header `conclave-limit` names it.
    status.write_limit(response.headers_mut());
    if status.code == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(&status.text)
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

/// Rejects a client certificate that names a user, with etcd's message.
fn reject_certificate_user() -> Response<Body> {
    let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
    let mut response = json_response(StatusCode::BAD_REQUEST, Body::full(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Maps codes as grpc-gateway's `HTTPStatusFromCode` does.
pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // Nginx's "client closed request", which has no name.
        Code::Canceled => StatusCode::from_u16(499).expect("499 is a valid status code"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
