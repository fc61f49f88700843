//! The HTTP port of `consul agent`. The members answer and authorize its requests; `routes` follows those that change
//! what the machine has registered.
//!
//! # Invariants
//!
//! - A request reaches a member with its own token or the default one, and with none of its other headers. The member
//!   therefore cannot recognize a web page, so the agent refuses those itself.

mod access;
mod health;
mod routes;

use std::{convert::Infallible, io, rc::Rc, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_consul::{
    EncodedTargets,
    for_agents::{Registration, registration_in, root_page},
};
use conclave_net::sites::SitePolicy;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::spawn_local,
    time::{sleep, timeout},
};

use crate::{
    ApiError,
    api::{NO_LEADER, Request},
    log::warn,
    machine::{Machine, Token, refusal_of},
};
use access::{ConnectionCounts, Peer};

/// The members' limit.
const MAX_BODY_BYTES: usize = 512 << 10;
/// A larger body is read up to this size, so that its sender gets the error and not a reset connection.
const MAX_DISCARDED_BYTES: usize = 64 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than clients keep an idle connection, so that they are the ones to close it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const MAX_CONNECTIONS: u64 = 32_768;
/// File descriptors that programs cannot take from the heartbeats and checks.
const RESERVED_FILES: u64 = 256;
/// How long a request waits for the node's first registration. An earlier session would not end with the machine.
const START_TIMEOUT: Duration = Duration::from_secs(7);

type Reply = Result<Response<Bytes>, Refusal>;

/// An error response of the agent itself.
struct Refusal(StatusCode, String);

impl Refusal {
    fn invalid(reason: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, reason.into())
    }

    fn internal(reason: impl Into<String>) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, reason.into())
    }

    fn into_response(self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::from(self.1));
        *response.status_mut() = self.0;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Self::internal(format!("{NO_LEADER} answered: {error}"))
    }
}

/// Starts to serve the listeners.
pub fn serve(listeners: Vec<TcpListener>, machine: &Rc<Machine>) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the lower limit applies.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // Each connection may need another to a member.
    let connections = (files.saturating_sub(RESERVED_FILES) / 2).clamp(16, MAX_CONNECTIONS);
    let permits = Arc::new(Semaphore::new(connections as usize));
    let counts = ConnectionCounts::default();
    for listener in listeners {
        spawn_local(accept(listener, Rc::clone(machine), Arc::clone(&permits), counts.clone()));
    }
}

async fn accept(listener: TcpListener, machine: Rc<Machine>, permits: Arc<Semaphore>, counts: ConnectionCounts) {
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, source)) => {
                if !counts.try_add(source.ip(), machine.settings.borrow().max_connections_per_client) {
                    continue;
                }
                let counts = counts.clone();
                let machine = Rc::clone(&machine);
                spawn_local(async move {
                    // Clients close connections at any time, to cancel a blocking query.
                    let _ = serve_connection(stream, machine).await;
                    counts.remove(source.ip());
                    drop(permit);
                });
            }
            Err(error) => {
                warn(format_args!("cannot accept a connection: {error}"));
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, machine: Rc<Machine>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let ip = stream.peer_addr()?.ip();
    let peer = Peer { ip, is_on_this_machine: ip.to_canonical().is_loopback() || ip == stream.local_addr()?.ip() };
    let service = service_fn(move |request| {
        let machine = Rc::clone(&machine);
        async move {
            let mut response = answer(machine, peer, request).await.unwrap_or_else(Refusal::into_response);
            // These describe the connection to the member.
            for name in [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING] {
                response.headers_mut().remove(name);
            }
            Ok::<_, Infallible>(response.map(Full::new))
        }
    });
    let mut builder = http1::Builder::new();
    builder.title_case_headers(true).timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    builder.serve_connection(TokioIo::new(EncodedTargets::new(stream)), service).await.map_err(io::Error::other)
}

async fn answer(machine: Rc<Machine>, peer: Peer, request: http::Request<Incoming>) -> Reply {
    let (parts, body) = request.into_parts();
    let timed_out =
        |_| Refusal(StatusCode::REQUEST_TIMEOUT, format!("the request body took more than {BODY_TIMEOUT:?}"));
    let body = timeout(BODY_TIMEOUT, read_body(body)).await.map_err(timed_out).flatten();

    let plain_path = format!("/{}", parts.uri.path().trim_start_matches('/'));
    let registration = registration_in(&parts.method, &plain_path, body.as_deref().unwrap_or_default());
    let reply = match body {
        Ok(body) => route(Rc::clone(&machine), peer, parts, body).await,
        Err(refusal) => Err(refusal),
    };
    if let Some(registration) = registration {
        track_refusal(&machine, registration, &reply);
    }
    reply
}

fn track_refusal(machine: &Machine, registration: Registration, reply: &Reply) {
    match reply {
        Ok(response) if response.status().is_success() => machine.refusals.forget(registration),
        // A member has recorded its own refusal.
        Ok(response) => {
            let reason = String::from_utf8_lossy(response.body());
            machine.refusals.log(&refusal_of(registration, response.status().as_u16(), &reason));
        }
        Err(Refusal(status, reason)) => {
            let refusal = refusal_of(registration, status.as_u16(), reason);
            machine.refusals.log(&refusal);
            machine.refusals.report(refusal);
        }
    }
}

async fn route(machine: Rc<Machine>, peer: Peer, parts: Parts, body: Bytes) -> Reply {
    SitePolicy::default().check(&parts).map_err(|refusal| Refusal(refusal.status(), refusal.to_string()))?;

    if parts.uri.path() == "/" {
        access::admit(&machine, peer, &parts)?;
        return Ok(root_page(&parts.method));
    }
    let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
    let Some(path) = target.trim_start_matches('/').strip_prefix("v1/") else {
        return Err(Refusal(
            StatusCode::NOT_FOUND,
            "this port serves Consul's HTTP API, whose paths start with /v1/".to_owned(),
        ));
    };
    // The HTTP client would resolve dots and read a backslash as a slash, and so name another key or route.
    let path = path.replace('\\', "%5C");
    if parts
        .uri
        .path()
        .split('/')
        .any(|segment| matches!(&*percent_decode_str(segment).decode_utf8_lossy(), "." | ".."))
    {
        return redirect_to_plain(&path);
    }
    let mut request = machine.link.request(parts.method.clone(), &path, &Token::Default, body);
    let token = take_token(&mut request, &parts.headers)?;

    let mut has_tried_node = machine.has_tried_node.subscribe();
    let _ = timeout(START_TIMEOUT, has_tried_node.wait_for(|has_tried| *has_tried)).await;
    access::admit(&machine, peer, &parts)?;
    routes::dispatch(machine, request, token).await
}

/// Redirects to the path without its `.` and `..` segments, as Consul does.
fn redirect_to_plain(path: &str) -> Reply {
    let url = reqwest::Url::parse(&format!("http://localhost/v1/{path}"));
    let url = url.map_err(|error| Refusal::invalid(error.to_string()))?;
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = format!("/{}{query}", url.path().trim_start_matches('/'));
    let redirect = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(header::LOCATION, location);
    redirect.body(Bytes::new()).map_err(|error| Refusal::invalid(error.to_string()))
}

async fn read_body(body: Incoming) -> Result<Bytes, Refusal> {
    let mut body = Limited::new(body, MAX_DISCARDED_BYTES);
    let mut bytes = Vec::new();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let data = match frame {
            Ok(frame) => frame.into_data().unwrap_or_default(),
            Err(_) if length > MAX_BODY_BYTES => break,
            Err(_) => return Err(Refusal::invalid("the request body is incomplete")),
        };
        length += data.len();
        if length <= MAX_BODY_BYTES {
            bytes.extend_from_slice(&data);
        }
    }
    if length > MAX_BODY_BYTES {
        // Terraform splits its state when it finds the words "too large".
        let reason = format!("Request body({length} bytes) too large, max size: {MAX_BODY_BYTES} bytes.");
        return Err(Refusal(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }
    Ok(bytes.into())
}

/// Finds the caller's token with the members' precedence, and makes it that of `request`.
fn take_token(request: &mut Request, headers: &HeaderMap) -> Result<Token, Refusal> {
    let header = |name: &str| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let authorization = header("authorization").and_then(|value| match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Some(token.trim().to_owned()),
        Some((scheme, pair)) if scheme.eq_ignore_ascii_case("basic") => {
            String::from_utf8(STANDARD.decode(pair.trim()).ok()?).ok()
        }
        _ => None,
    });

    // A member would take a blank token for none, and use the agent's certificate.
    let given = [request.take_parameter("token"), header("x-consul-token"), authorization];
    let Some(secret) = given.into_iter().flatten().find(|token| !token.trim().is_empty()) else {
        return Ok(Token::Default);
    };
    if secret.contains(char::is_control) {
        return Err(Refusal::invalid("the token contains a control character"));
    }
    request.token = Some(secret.clone());
    Ok(Token::Given(secret))
}
