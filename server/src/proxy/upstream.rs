//! Calls to members, over one lazily opened connection each.
//!
//! The gRPC proxy sends all its calls through [`Upstream::send`], which picks a member, connects if necessary, and
//! tries the next member if that fails. A gRPC request that may have reached a member is never sent again, because a
//! write could then be applied twice.

use std::{
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_api::{Shape, Status};
use conclave_net::reload::Live;
use conclave_state::error::Code;
use futures::{StreamExt, stream::LocalBoxStream};
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use http_body::{Body, Frame};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
    rt::Executor,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{Endpoints, member::Member};
use crate::transport::{self, Messages};

/// Connect timeout, as in etcd's proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Flow control window: one maximum-size message or many small ones.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// The body of an upstream request.
pub(super) enum UpstreamBody {
    /// A body of one chunk. `None` if it is empty or was already sent.
    Complete(Option<Bytes>),
    /// The client's body, unchanged.
    Passed(transport::Incoming),
    /// The client's messages, with the namespace added.
    Translated(LocalBoxStream<'static, Result<Frame<Bytes>, conclave_http2::Cancelled>>),
    /// A stream of messages that ends when all senders are dropped.
    Streaming(mpsc::Receiver<Bytes>),
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = conclave_http2::Cancelled;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match &mut *self {
            Self::Complete(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Passed(body) => Pin::new(body).poll_frame(cx),
            Self::Translated(frames) => frames.poll_next_unpin(cx),
            Self::Streaming(messages) => {
                messages.poll_recv(cx).map(|message| message.map(|bytes| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Complete(bytes) => bytes.is_none(),
            Self::Passed(body) => body.is_end_stream(),
            Self::Translated(_) | Self::Streaming(_) => false,
        }
    }
}

/// The members of a cluster.
pub struct Upstream {
    endpoints: Endpoints,
    tls: Option<Live<ClientConfig>>,
    pings: Option<Pings>,
}

pub(super) type Connection = http2::SendRequest<UpstreamBody>;

/// Keepalive settings for detecting unresponsive members.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    pub interval: Duration,
    pub timeout: Duration,
    /// Also ping when no call is active.
    pub when_idle: bool,
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

/// Runs a connection's tasks on this thread, until the member is abandoned. hyper has no other way to close a
/// connection that has open streams.
#[derive(Clone)]
struct ConnectionTasks(Rc<Member>);

impl<F: Future<Output: 'static> + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, future: F) {
        let member = Rc::clone(&self.0);
        tokio::task::spawn_local(async move {
            tokio::select! {
                biased;
                _ = future => {}
                () = member.abandoned() => {}
            }
        });
    }
}

fn unavailable(reason: &str) -> Status {
    Status::with(Code::Unavailable, format!("conclave: no member can be reached: {reason}"))
}

impl Upstream {
    #[must_use]
    pub fn new(endpoints: Endpoints, tls: Option<Live<ClientConfig>>, pings: Option<Pings>) -> Self {
        Self { endpoints, tls, pings }
    }

    pub(super) fn count(&self) -> usize {
        self.endpoints.count()
    }

    /// Offers only `protocol` in ALPN, because a server expects the protocol that it selects.
    async fn connect(&self, member: &Member, protocol: &str) -> Result<Box<dyn Duplex>, String> {
        let url = &member.url;
        let stream = member.connect().await?;
        let tls = match &self.tls {
            Some(tls) if url.tls => tls,
            _ => return Ok(Box::new(stream)),
        };

        let name = ServerName::try_from(url.host.clone()).map_err(|error| error.to_string())?;
        let mut config = ClientConfig::clone(&tls.current().value);
        config.alpn_protocols = vec![protocol.into()];
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        Ok(Box::new(handshake.map_err(|error| error.to_string())?))
    }

    /// Returns the member's connection, opening it if necessary.
    async fn connection_to(self: Rc<Self>, member: Rc<Member>) -> Result<Connection, String> {
        let existing = member.connection.try_lock().ok().and_then(|existing| existing.clone());
        if let Some(open) = existing.filter(|existing| !existing.is_closed()) {
            return Ok(open);
        }

        // The task continues if this call goes to another member. A distant member would otherwise never be connected.
        let opening = tokio::task::spawn_local(async move {
            let requested_at = Instant::now();
            let mut existing = member.connection.lock().await;
            if let Some(open) = existing.as_ref().filter(|existing| !existing.is_closed()) {
                return Ok(open.clone());
            }
            // Callers that waited for a failed attempt fail too, instead of each waiting for a timeout in turn.
            if member.has_failed_since(requested_at) {
                return Err("the last connection attempt failed".to_owned());
            }
            let opened = self.open(&member).await.inspect_err(|reason| member.record_failure(reason))?;
            Ok(existing.insert(opened).clone())
        });
        opening.await.map_err(|error| error.to_string())?
    }

    async fn open(&self, member: &Rc<Member>) -> Result<Connection, String> {
        let tasks = ConnectionTasks(Rc::clone(member));
        let mut builder = http2::Builder::new(tasks.clone());
        builder.timer(TokioTimer::new()).initial_stream_window_size(STREAM_WINDOW);
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        if let Some(Pings { interval, timeout: time_limit, when_idle }) = self.pings {
            builder.keep_alive_interval(interval).keep_alive_timeout(time_limit).keep_alive_while_idle(when_idle);
        }

        let connecting = async {
            let stream = self.connect(member, "h2").await?;
            builder.handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())
        };
        let (sender, connection) =
            timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| "connection timed out".to_owned())??;
        tasks.execute(async move {
            if let Err(error) = connection.await {
                tracing::debug!(target: "conclave", %error, "connection to member closed");
            }
        });
        Ok(sender)
    }

    /// Makes a call with these headers. Tries the next member only if the request was definitely not sent.
    ///
    /// # Errors
    /// Returns `Unavailable` if no member is reachable or the connection fails after sending.
    pub(super) async fn send(
        self: &Rc<Self>,
        path: &str,
        headers: &HeaderMap,
        mut body: UpstreamBody,
    ) -> Result<Response<Incoming>, Status> {
        let mut reason = String::new();
        // The connection to each member may have closed unnoticed.
        for _ in 0..=self.count() {
            let chosen = self.endpoints.first_usable(|member| Rc::clone(self).connection_to(member)).await;
            let (member, mut connection) = chosen.map_err(|reason| unavailable(&reason))?;

            let uri = format!("{}{path}", member.url);
            let uri = uri.parse::<Uri>().map_err(|error| unavailable(&error.to_string()))?;
            let mut request = Request::post(uri).body(body).expect("the method and URI are valid");
            *request.headers_mut() = forwarded_headers(headers);
            match connection.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(mut error) => {
                    reason = error.error().to_string();
                    // hyper gives the request back only if it has not begun to send it.
                    let Some(unsent) = error.take_message() else { return Err(unavailable(&reason)) };
                    body = unsent.into_body();
                    // If the lock is held, another call is replacing the connection.
                    if let Ok(mut closed) = member.connection.try_lock() {
                        closed.take();
                    }
                }
            }
        }
        Err(unavailable(&reason))
    }

    /// Makes a unary call and returns a response of up to `max_bytes` bytes.
    ///
    /// # Errors
    /// Returns the member's error or that of [`Upstream::send`].
    pub(super) async fn unary(
        self: &Rc<Self>,
        path: &str,
        headers: &HeaderMap,
        message: Bytes,
        max_bytes: usize,
    ) -> Result<Bytes, Status> {
        let framed = transport::in_frame(&message);
        let response = self.send(path, headers, UpstreamBody::Complete(Some(framed))).await?;
        // A call that fails at once has its error in the headers. `Status::read` returns only errors.
        if let Some(status) = Status::read(response.headers()) {
            return Err(status);
        }

        let mut messages = UpstreamResponse::messages(response.into_body(), max_bytes);
        let message = messages.next().await;
        if message.is_ok() {
            // The status follows the message, in the trailers.
            let _ = messages.next().await;
        }
        match messages.status() {
            Some(status) => Err(status),
            None => message?.ok_or_else(|| unavailable("the response has no message")),
        }
    }

    /// Sends an HTTP GET request on a new connection, to each member in turn until one responds. The wait for the
    /// response headers counts towards `CONNECT_TIMEOUT`.
    ///
    /// # Errors
    /// Fails if no member is reachable.
    pub(super) async fn get(&self, path: &str) -> Result<Response<Incoming>, String> {
        let fetch = |member: Rc<Member>| async move {
            let url = &member.url;
            let requesting = async {
                let stream = self.connect(&member, "http/1.1").await?;
                let handshake = http1::handshake(TokioIo::new(stream)).await;
                let (mut sender, connection) = handshake.map_err(|error| error.to_string())?;
                tokio::task::spawn_local(connection);
                let host = format!("{}:{}", url.host, url.port);
                let request = Request::get(path).header(header::HOST, host).body(UpstreamBody::Complete(None));
                let request = request.map_err(|error| error.to_string())?;
                sender.send_request(request).await.map_err(|error| error.to_string())
            };
            timeout(CONNECT_TIMEOUT, requesting).await.unwrap_or_else(|_| Err("connection timed out".to_owned()))
        };
        self.endpoints.first_usable(fetch).await.map(|(_, response)| response)
    }
}

/// Returns the headers to forward, without hop-by-hop headers.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = headers.clone();
    for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::CONTENT_LENGTH] {
        forwarded.remove(name);
    }
    forwarded.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    forwarded.insert(header::TE, HeaderValue::from_static("trailers"));
    forwarded
}

/// A member's streamed response. Ends with an error status if the connection fails.
pub(super) struct UpstreamResponse {
    body: Incoming,
    finished: bool,
}

impl UpstreamResponse {
    pub(super) fn body(body: Incoming) -> transport::Body {
        transport::Body::other(Self { body, finished: false })
    }

    /// Splits a response body into its uncompressed messages, each of up to `max_bytes` bytes.
    pub(super) fn messages(body: Incoming, max_bytes: usize) -> Messages {
        Messages::new(Self::body(body), max_bytes, None, Shape::BidiStream)
    }
}

impl Body for UpstreamResponse {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.finished {
            return Poll::Ready(None);
        }
        Poll::Ready(match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => {
                self.finished = frame.is_trailers();
                Some(Ok(frame))
            }
            Some(Err(error)) => {
                self.finished = true;
                Some(Ok(Frame::trailers(unavailable(&error.to_string()).trailers())))
            }
            None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.finished || self.body.is_end_stream()
    }
}
