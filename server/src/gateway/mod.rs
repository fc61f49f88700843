//! etcd's JSON gateway: the methods of etcd's services by `POST /v3/…`, for whoever does not speak gRPC.
//!
//! A body of JSON becomes the messages that a gRPC client would have sent, and goes to [`Api::call`] as a call like any
//! other; what comes back becomes JSON. So it meets the same checks, the same one door and the same counts, and this room
//! knows no more of a method than where it is ([`routes`]).
//!
//! *Invariants*
//! - The mapping is protobuf's own, made by `prost-reflect` from the descriptors of the wire types ([`json`]).
//! - Nobody is known here by a certificate (CVE-2018-16886): it does not go with the call, and who shows one that would be
//!   a user's is turned away while authentication is on, as by etcd (`gateway::a_certificate_is_nobody`, a process test).
//! - Of the headers, `Authorization`, `Grpc-Timeout` and what begins with `Grpc-Metadata-` go with the call. No cookie does,
//!   so a page from elsewhere speaks for nobody.
//! - A message in JSON is at most twice as large as the largest one: bytes grow by a third in base64. A long request is converted
//!   on a reader thread. A response of any size is converted in small pieces, as the client reads it ([`transcode`]).
//!
//! *Life of a request*: the connection asks `http::Access` who may come here at all. The first message of the body is read and
//! turned, those of a stream one after the other while it goes on ([`requests`]). A unary answer is one object, a stream a line
//! for each message ([`replies`]), with the status of the first. Web pages have the same over WebSockets ([`websocket`]).
//!
//! References: grpc-gateway 2.29 `runtime/{mux,context,handler,errors}.go` and etcd 3.7.1 `server/embed/serve.go` for what
//! clients see; protobuf's "ProtoJSON format".

mod json;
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

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};

use self::{
    replies::{Lines, Replies},
    requests::{Requests, Stream},
    routes::Route,
};
use crate::{
    api::{Api, Appetite, Body, Readers, Shape, Status, framed},
    error::Code,
    memory::{Backlog, Budget},
    tls,
};

pub use self::{routes::Routes, websocket::Upgrade};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// What etcd's gateway says of the call behind an answer.
const BEHIND: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-metadata-content-type"), HeaderValue::from_static("application/grpc"));

/// The gateway of one runtime.
#[derive(Clone)]
pub struct Gateway {
    api: Rc<Api>,
    routes: Arc<Routes>,
    readers: Arc<Readers>,
}

/// Whether a request is for a gateway. The second form is that of etcd 3.3's clients.
#[must_use]
pub fn is_path(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// The answer to any request while this member cannot serve.
#[must_use]
pub fn unavailable(why: &str) -> Response<Body> {
    refuse(&Status::with(Code::Unavailable, format!("conclave: {why}")), false)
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

    /// Answers a request under a path of the gateway, whatever it holds.
    pub async fn call<B>(&self, parts: &Parts, body: B) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        let user = parts.extensions.get().and_then(tls::Shown::user).unwrap_or_default();
        if !user.is_empty() && self.api.is_guarded() {
            return turn_away();
        }
        if websocket::is_wanted(&parts.headers) {
            return websocket::begin(self, parts);
        }
        self.answer(parts, body).await
    }

    async fn answer<B>(&self, parts: &Parts, body: B) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        self.ask(parts, body).await.unwrap_or_else(|status| refuse(&status, false))
    }

    async fn ask<B>(&self, parts: &Parts, body: B) -> Result<Response<Body>, Status>
    where
        B: http_body::Body<Data = Bytes> + Unpin + 'static,
    {
        let route = self.routes.find(parts.uri.path()).ok_or(Status::new(Code::NotFound, "Not Found"))?;
        if parts.method != Method::POST {
            return Err(Status::new(Code::Unimplemented, "Method Not Allowed"));
        }
        let backlog: Backlog = parts.extensions.get().cloned().unwrap_or_default();
        let (connection, readers) = (Some(Appetite::new(backlog.clone())), Arc::clone(&self.readers));
        let mut asked = Requests::new(
            body,
            self.longest_request(),
            self.memory().clone(),
            backlog.clone(),
            route.asked.clone(),
            readers,
        );
        let first = asked.next().await?;
        let api = Rc::clone(&self.api);
        // Where one message is all that is asked, the rest is kept until there is an answer: a body that is dropped half read
        // ends its connection.
        let (response, _rest) = if route.method.shape() == Shape::BidiStream {
            (api.call(request(route, parts, Stream::new(first, asked)), connection).await, None)
        } else {
            let message = Body::whole(first.unwrap_or_else(|| framed(&())));
            (api.call(request(route, parts, message), connection).await, Some(asked))
        };
        if response.status() == StatusCode::BAD_REQUEST {
            // Of what is wrong with a gRPC request nothing else can come from here.
            let given = parts.headers.get(TIMEOUT).map_or(&b""[..], HeaderValue::as_bytes);
            let text = format!("invalid grpc-timeout: {}", String::from_utf8_lossy(given));
            return Err(Status::with(Code::InvalidArgument, text));
        }
        let streamed = route.method.shape() != Shape::Unary;
        let mut replies = Replies::new(response, route.answered.clone(), streamed, self.memory().clone(), backlog);
        match replies.next().await {
            Ok(Some(line)) if streamed || replies.is_inside_message() => {
                Ok(answer(Body::other(Lines::new(line, replies))))
            }
            Ok(whole) => Ok(answer(Body::whole(whole.unwrap_or_default()))),
            Err(status) => Ok(refuse(&status, streamed)),
        }
    }

    /// In bytes: in JSON a message is longer.
    fn longest_request(&self) -> usize {
        self.api.max_message_bytes().saturating_mul(2)
    }
}

/// Does work on so many bytes: here if they are few, else where it delays nobody.
async fn aside<T: Send + 'static>(
    readers: &Readers,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    /// Turned into JSON, or back, in less than a millisecond.
    const FEW: usize = 64 * 1024;
    if bytes <= FEW { Ok(work()) } else { Ok(readers.run(work).await?) }
}

/// The call that a gRPC client would have made.
fn request<B>(route: &Route, Parts { headers, extensions, .. }: &Parts, messages: B) -> Request<B> {
    let mut request = Request::new(messages);
    request.extensions_mut().clone_from(extensions);
    request.extensions_mut().remove::<tls::Shown>();
    *request.method_mut() = Method::POST;
    *request.uri_mut() = route.uri.clone();
    let metadata = request.headers_mut();
    for (name, value) in headers {
        // What is gRPC's own a client cannot set as metadata.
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

fn answer(body: Body) -> Response<Body> {
    let mut response = reply(StatusCode::OK, body);
    response.headers_mut().insert(BEHIND.0, BEHIND.1);
    response
}

fn reply(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A status in JSON, with the HTTP status that goes with it.
fn refuse(status: &Status, streamed: bool) -> Response<Body> {
    let mut response = reply(http_status(status.code), Body::whole(json::refusal(status, streamed)));
    status.write_limit(response.headers_mut());
    if status.code == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(&status.text)
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

/// In etcd's words.
fn turn_away() -> Response<Body> {
    let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
    let mut response = reply(StatusCode::BAD_REQUEST, Body::whole(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// As grpc-gateway has them (`HTTPStatusFromCode`).
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // Nginx's "client closed request", which has no name.
        Code::Canceled => StatusCode::from_u16(499).expect("three digits"),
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
