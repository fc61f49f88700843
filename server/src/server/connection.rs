//! Serves one connection as HTTP/2 or HTTP/1, chosen by its first bytes, until it closes or the member stops.
//!
//! [`Wire::serve`] completes the TLS handshake, if any. [`serve`] then detects the protocol and runs its server, which
//! passes each request to a *handler*. A *call* is one request with its response.

use std::{
    convert::Infallible,
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use conclave_api::{Api, CONNECTION_WINDOW, Origin, STREAM_WINDOW};
use conclave_http2::{AnyAuthority, PREFACE};
use conclave_net::tls;
use conclave_state::{memory::Budget, watch::WatcherCount};
use futures::FutureExt;
use http::{Method, Request, Response, Version};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf},
    net::UnixStream,
    sync::watch::Receiver,
    task::JoinSet,
};

use super::{
    coalesce::BufferedConnection,
    http1,
    pings::{ActiveCalls, Monitored},
};
use crate::{
    config::Http2,
    console::{self, Console},
    gateway::{self, Gateway, Upgrade},
    http::{EndpointSet, Http},
    listener::Stream,
    transport::{self, Body, Incoming},
};

/// Bytes that hyper may buffer per stream beyond the flow control window. Chunks are up to 64 KiB.
const SEND_BUFFER: usize = 128 * 1024;

/// How long a client may take to close its end after a graceful shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connection settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) http2: Http2,
    pub(super) max_concurrent_streams: u32,
    /// Minimum ping interval. A client that pings more often is disconnected.
    pub(super) min_ping_time: Duration,
    pub(super) keepalive_interval: Option<Duration>,
    pub(super) keepalive_timeout: Duration,
    /// Timeout for a connection's first bytes and for request headers, so that silent connections cannot hold memory.
    pub(super) header_timeout: Duration,
    /// Maximum header size. grpc-go clients send a few hundred bytes, including tokens.
    pub(super) header_bytes: u32,
    /// Maximum streams that a client may open and reset before the server handles them (CVE-2023-44487).
    pub(super) pending_resets: usize,
    /// Maximum streams that the server resets because of client errors (CVE-2025-8671).
    pub(super) error_resets: usize,
}

/// The handlers for a connection's requests.
pub(super) struct Service {
    /// `None` on ports that do not serve gRPC clients.
    pub(super) api: Option<Rc<Api>>,
    /// `None` if the gateway is disabled or HTTP is served on another port.
    pub(super) gateway: Option<Gateway>,
    /// `None` if the console is disabled or HTTP is served on another port.
    pub(super) console: Option<Console>,
    pub(super) http: Http,
    pub(super) endpoint_set: EndpointSet,
}

impl Service {
    /// Returns the clients' memory budget, if this port serves clients.
    pub(super) fn memory(&self) -> Option<&Budget> {
        let api_memory = self.api.as_ref().map(|api| api.memory());
        api_memory.or(self.gateway.as_ref().map(Gateway::memory)).or(self.console.as_ref().map(Console::memory))
    }

    /// Routes a request to gRPC, the JSON gateway or a page.
    ///
    /// All requests of a connection share `connection_state`. Besides the writes in flight, it holds the client's
    /// address and the *backlog*: the bytes that only this client can free, by reading or sending.
    pub(super) async fn call(
        self: Rc<Self>,
        mut request: Request<Incoming>,
        connection_state: conclave_api::InFlightWrites,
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
                Box::pin(self.http.access().serve(&parts, gateway.call(&parts, body))).await
            }
            _ => Box::pin(self.serve_page(request))
                .await
                .map(|body| body.with_progress(connection_state.backlog().clone())),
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
pub(super) fn for_grpc<B>(request: &Request<B>) -> bool {
    let plain = || request.method() == Method::GET || has_json_api(request.uri().path());
    request.version() == Version::HTTP_2 && (conclave_api::is_grpc(request.headers()) || !plain())
}

fn has_json_api(path: &str) -> bool {
    gateway::is_path(path) || console::is_path(path)
}

/// An accepted connection.
pub(super) enum Wire {
    Plain(Stream),
    /// Starts with a TLS handshake.
    Tls(Stream, Arc<tls::Server>),
    /// The first byte decides between the two.
    Either(Stream, Arc<tls::Server>),
    /// A stream whose TLS the peer listener terminates.
    Decrypted(DuplexStream),
}

type Error = Box<dyn std::error::Error + Send + Sync>;
pub(super) type Ended = Result<(), Error>;

/// Handles a connection's requests. Handlers and streams are trait objects, so that the protocols are compiled only once.
pub(super) type Handler<'a> = &'a dyn Fn(Request<Incoming>) -> PendingResponse;
pub(super) type PendingResponse = Pin<Box<dyn Future<Output = Response<Body>>>>;

/// A TCP stream, TLS stream or Unix socket.
trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl Wire {
    /// Returns the remote address of a network connection.
    pub(super) fn origin(&self) -> Option<Origin> {
        let (Self::Plain(stream) | Self::Tls(stream, _) | Self::Either(stream, _)) = self else { return None };
        let Stream::Tcp(stream) = stream else { return None };
        stream.peer_addr().ok().map(|from| Origin((from.ip().to_canonical(), from.port()).into()))
    }

    /// Resolves [`Self::Either`] by the client's first byte.
    pub(super) async fn detect(self, timeout: Duration) -> io::Result<Self> {
        let Self::Either(stream, tls) = self else { return Ok(self) };
        let (stream, is_tls) = tokio::time::timeout(timeout, stream.detect_tls()).await??;
        Ok(if is_tls { Self::Tls(stream, tls) } else { Self::Plain(stream) })
    }

    /// Serves the connection until it closes. `handler` gets each request, which has a [`tls::PresentedCertificate`]
    /// extension if TLS is used.
    pub(super) async fn serve<F, R>(self, handler: F, settings: &Settings, shutdown: ShutdownSignal) -> Ended
    where
        F: Fn(Request<Incoming>) -> R + Unpin,
        R: Future<Output = Response<Body>> + 'static,
    {
        let boxing_handler: Handler<'_> = &move |request| Box::pin(handler(request));
        // Boxed, so that the memory of a TLS handshake is freed after it.
        let (stream, presented) = Box::pin(self.accept(settings.header_timeout)).await?;
        serve(stream, presented, boxing_handler, settings, shutdown).await
    }

    /// Completes the TLS handshake, if there is one. Every TLS connection gets a `PresentedCertificate`, which is empty
    /// if the client was not identified.
    async fn accept(self, timeout: Duration) -> Result<(Box<dyn Duplex>, Option<tls::PresentedCertificate>), Error> {
        let register = tokio::net::TcpStream::from_std;
        Ok(match self.detect(timeout).await? {
            Self::Either(..) => unreachable!("the protocol was detected above"),
            Self::Plain(Stream::Tcp(stream)) => (Box::new(register(stream)?), None),
            Self::Plain(Stream::Unix(stream)) => (Box::new(UnixStream::from_std(stream)?), None),
            Self::Decrypted(stream) => (Box::new(stream), Some(tls::PresentedCertificate(None))),
            Self::Tls(Stream::Tcp(stream), tls) => {
                let from = stream.peer_addr()?.ip();
                let (stream, caller) = tls.accept(register(stream)?, Some(from)).await?;
                (Box::new(stream), Some(tls::PresentedCertificate(caller)))
            }
            Self::Tls(Stream::Unix(stream), tls) => {
                let (stream, caller) = tls.accept(UnixStream::from_std(stream)?, None).await?;
                (Box::new(stream), Some(tls::PresentedCertificate(caller)))
            }
        })
    }
}

async fn serve(
    mut stream: Box<dyn Duplex>,
    presented: Option<tls::PresentedCertificate>,
    handler: Handler<'_>,
    settings: &Settings,
    shutdown: ShutdownSignal,
) -> Ended {
    let (first, is_http2) = Box::pin(tokio::time::timeout(settings.header_timeout, first_bytes(&mut stream))).await??;
    let stream = Resumed { first, stream };
    // All streams share this count, for the limit on watchers per connection.
    let watcher_count = WatcherCount::default();
    let handler_with_extensions = move |mut request: Request<Incoming>| {
        if let Some(presented) = &presented {
            request.extensions_mut().insert(presented.clone());
        }
        // Only calls that can watch need this extension.
        if conclave_api::is_watch(&request) || gateway::is_path(request.uri().path()) {
            request.extensions_mut().insert(watcher_count.clone());
        }
        handler(request)
    };

    // Box the futures, or every connection would be as large as the largest of the three.
    if !is_http2 {
        return Box::pin(serve_http1(stream, &handler_with_extensions, settings, shutdown)).await;
    }
    let calls = ActiveCalls::default();
    // This enforces the ping policy and the header timeout for both implementations.
    let stream = Monitored::new(stream, settings.min_ping_time, settings.header_timeout, calls.clone());
    match settings.http2 {
        Http2::Own => Box::pin(serve_http2(stream, calls, handler_with_extensions, *settings, shutdown)).await,
        Http2::Hyper => {
            Box::pin(serve_http2_with_hyper(stream, calls, handler_with_extensions, *settings, shutdown)).await
        }
    }
}

async fn serve_http2<S, R>(
    stream: Monitored<Resumed<S>>,
    calls: ActiveCalls,
    handler: impl Fn(Request<Incoming>) -> R,
    settings: Settings,
    shutdown: ShutdownSignal,
) -> Ended
where
    S: AsyncRead + AsyncWrite + Unpin,
    R: Future<Output = Response<Body>> + Unpin,
{
    let limits = conclave_http2::Limits {
        streams: settings.max_concurrent_streams,
        header_bytes: settings.header_bytes,
        stream_window: STREAM_WINDOW,
        connection_window: CONNECTION_WINDOW,
        pending_resets: settings.pending_resets,
        error_resets: settings.error_resets,
        keepalive_interval: settings.keepalive_interval,
        keepalive_timeout: settings.keepalive_timeout,
    };
    let respond = |request: Request<_>| handler(request.map(Incoming::Own));
    Ok(conclave_http2::serve(stream, limits, respond, calls.count(), shutdown.wait_in_task()).await?)
}

async fn serve_http2_with_hyper<S, R>(
    stream: Monitored<Resumed<S>>,
    calls: ActiveCalls,
    handler: impl Fn(Request<Incoming>) -> R,
    settings: Settings,
    shutdown: ShutdownSignal,
) -> Ended
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    R: Future<Output = Response<Body>> + 'static,
{
    // `AnyAuthority` hides invalid `:authority` values from hyper.
    let stream = BufferedConnection::new(AnyAuthority::new(stream));
    let mut builder = http2::Builder::new(LocalExecutor(calls));
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(settings.max_concurrent_streams)
        .max_pending_accept_reset_streams(settings.pending_resets)
        .max_local_error_reset_streams(settings.error_resets)
        .max_header_list_size(settings.header_bytes)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(settings.keepalive_interval)
        .keep_alive_timeout(settings.keepalive_timeout)
        .auto_date_header(false);

    let respond = service_fn(move |request: Request<_>| handler(request.map(Incoming::Hyper)).map(Ok::<_, Infallible>));
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream.clone()), respond));
    let poll_http2 =
        |connection: &mut Pin<&mut http2::Connection<_, _, _>>, cx: &mut Context<'_>| connection.as_mut().poll(cx);
    poll_until_closed(
        &mut connection,
        poll_http2,
        |connection| connection.as_mut().graceful_shutdown(),
        &stream,
        shutdown,
    )
    .await?;
    Ok(())
}

/// Serves HTTP/1 requests. Then closes the connection, unless the last request upgraded it to a WebSocket.
async fn serve_http1<S>(
    stream: Resumed<S>,
    handler: Handler<'_>,
    settings: &Settings,
    shutdown: ShutdownSignal,
) -> Ended
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    // If the gateway accepts a WebSocket, it leaves the pipe to its WebSocket task here.
    let upgrade = Upgrade::default();
    let respond = |mut request: Request<Incoming>| {
        if gateway::is_path(request.uri().path()) {
            request.extensions_mut().insert(upgrade.clone());
        }
        handler(request)
    };
    let stream = BufferedConnection::new(stream);
    let mut connection = http1::Connection::new(stream.clone(), &respond, settings);

    // `serve_then_close` is polled many times, and keeps its state in these three variables.
    let mut stream_to_close = stream.clone();
    // Set after the last request. Closing the stream may take further polls, which must not poll hyper again.
    let mut requests_done = false;
    // The pipe from `upgrade`, if the last request left one. The stream then stays open for the relay.
    let mut upgraded = None;
    let serve_then_close = |connection: &mut http1::Connection<'_, Resumed<S>>, cx: &mut Context<'_>| -> Poll<Ended> {
        if !requests_done {
            ready!(connection.poll_requests(cx))?;
            requests_done = true;
            upgraded = upgrade.take();
        }
        if upgraded.is_some() {
            Poll::Ready(Ok(()))
        } else {
            Pin::new(&mut stream_to_close).poll_shutdown(cx).map_err(Into::into)
        }
    };
    poll_until_closed(&mut connection, serve_then_close, http1::Connection::finish, &stream, shutdown.clone()).await?;

    if let Some(upgraded) = upgraded {
        // `stop_hyper` returns the bytes that were read beyond the last request. They belong to the WebSocket.
        Box::pin(relay(&stream, &connection.stop_hyper(), upgraded, shutdown)).await?;
    }
    Ok(())
}

/// Copies bytes both ways between the client and `upgraded`, the pipe to the gateway's WebSocket task, until that task
/// closes it. `first` holds bytes that were already read from the client.
async fn relay<S>(
    stream: &BufferedConnection<S>,
    first: &[u8],
    upgraded: DuplexStream,
    shutdown: ShutdownSignal,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut responses, mut requests) = tokio::io::split(upgraded);
    let mut reader = stream.clone();
    let mut writer = stream.clone();
    // This direction never completes, so only the end of the output ends the relay.
    let inward = async {
        // Ignore errors: the WebSocket task's output must still be sent after it stops reading.
        let _ = requests.write_all(first).await;
        let _ = tokio::io::copy(&mut reader, &mut requests).await;
        let _ = requests.shutdown().await;
        std::future::pending().await
    };
    let outward = async {
        tokio::io::copy(&mut responses, &mut writer).await?;
        writer.shutdown().await
    };

    let mut both = pin!(async {
        tokio::select! { ended = outward => ended, ended = inward => ended }
    });
    poll_until_closed(&mut both, |both, cx| both.as_mut().poll(cx), |_| {}, stream, shutdown).await
}

/// Signals that close connections gracefully.
#[derive(Clone)]
pub(super) struct ShutdownSignal {
    pub(super) stopping: Receiver<bool>,
    /// Set while an operator *drains* the member, which moves its clients to other members. Only connections from
    /// before the drain are closed, so that the operator can still connect to cancel it.
    pub(super) draining: Receiver<bool>,
}

impl ShutdownSignal {
    /// For connections that are never drained.
    pub(super) fn only(stopping: Receiver<bool>) -> Self {
        Self { draining: stopping.clone(), stopping }
    }

    /// Waits in a separate task, because polling a watch channel takes a lock shared by all connections, and a
    /// connection is polled for every call.
    async fn wait_in_task(self) {
        let mut background = JoinSet::new();
        background.spawn_local(self.begins());
        background.join_next().await;
    }

    /// Completes when the member stops, or when a new drain begins.
    ///
    /// A drain that is already in progress does not count, so this waits for `draining` to change and then be true.
    pub(super) async fn begins(mut self) {
        self.draining.mark_unchanged();
        // A dropped sender means that the member has stopped.
        tokio::select! {
            biased;
            _ = self.stopping.wait_for(|stopping| *stopping) => {}
            () = async { while self.draining.changed().await.is_ok() && !*self.draining.borrow_and_update() {} } => {}
        }
    }
}

/// Polls a connection until it closes. On shutdown, it finishes active calls and accepts no new ones.
///
/// `advance` polls the connection, and `finish` starts its graceful shutdown. Buffered output is sent after each poll.
///
/// After a shutdown, remaining input is discarded, because closing a socket with unread bytes resets the connection
/// (RFC 1122, 4.2.2.13) and the client could lose responses in flight.
async fn poll_until_closed<C, T, S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut C,
    mut advance: impl FnMut(&mut C, &mut Context<'_>) -> Poll<T>,
    finish: impl FnOnce(&mut C),
    stream: &BufferedConnection<S>,
    shutdown: ShutdownSignal,
) -> T {
    let mut advance_and_send = |connection: &mut C, cx: &mut Context<'_>| {
        let outcome = advance(connection, cx);
        stream.send(cx);
        outcome
    };
    tokio::select! {
        biased;
        outcome = poll_fn(|cx| advance_and_send(connection, cx)) => return outcome,
        () = shutdown.wait_in_task() => {}
    }

    finish(connection);
    let outcome = poll_fn(|cx| advance_and_send(connection, cx)).await;
    _ = tokio::time::timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut stream.clone(), &mut tokio::io::sink())).await;
    outcome
}

/// Reads until the protocol is known. Returns the bytes read and whether it is HTTP/2.
async fn first_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(Bytes, bool)> {
    // A client's preface comes with its settings, together about 100 bytes.
    let mut first = BytesMut::with_capacity(512);
    loop {
        if stream.read_buf(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let seen = first.len().min(PREFACE.len());
        if first[..seen] != PREFACE[..seen] {
            return Ok((first.freeze(), false));
        }
        if seen == PREFACE.len() {
            return Ok((first.freeze(), true));
        }
    }
}

/// An executor that keeps each call's task on its connection's thread.
#[derive(Clone)]
struct LocalExecutor(ActiveCalls);

impl<F: Future<Output: 'static> + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        let call = self.0.begin();
        tokio::task::spawn_local(async move {
            future.await;
            drop(call);
        });
    }
}

/// A stream whose first bytes were read already.
pub(super) struct Resumed<S> {
    pub(super) first: Bytes,
    pub(super) stream: S,
}

impl<S: AsyncRead + Unpin> AsyncRead for Resumed<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let length = self.first.len().min(buffer.remaining());
        buffer.put_slice(&self.first[..length]);
        // Unlike `advance`, this frees the buffer at its end.
        self.first = if length == self.first.len() { Bytes::new() } else { self.first.slice(length..) };
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Resumed<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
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
