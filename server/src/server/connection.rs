//! Takes an accepted connection to the server for its HTTP version.
//!
//! Each port that speaks HTTP calls [`Wire::serve`] once per connection, with a *handler* that turns a request into a
//! response. The steps are:
//!
//! 1. Complete the TLS handshake, if there is one.
//! 2. Read the first bytes, to see whether they are the preface of HTTP/2.
//! 3. Run [`http2`] or [`http1`] until the client closes the connection or the member stops.

mod coalesce;
mod http1;
mod http2;
mod parking;
mod pings;
mod prefixed;
pub(super) mod shutdown;

use std::{future::Future, io, net::IpAddr, pin::Pin, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use conclave_api::Origin;
use conclave_consul::EncodedTargets;
use conclave_http2::PREFACE;
use conclave_net::tls;
use conclave_state::watch::WatcherCount;
use http::{Request, Response, Version};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream},
    net::UnixStream,
};

use crate::{
    availability::{self, Availability},
    config::Http2,
    gateway,
    listener::Stream,
    transport::{Body, Incoming},
};
use pings::{ActiveCalls, Monitored};
use prefixed::Prefixed;
use shutdown::ShutdownSignal;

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
    /// Whether HTTP/1 requests may have raw quotes and the like in their URLs. That rules out WebSockets.
    pub(super) accepts_raw_targets: bool,
}

/// An accepted connection.
pub(super) enum Wire {
    Plain(Stream),
    /// Starts with a TLS handshake.
    Tls(Stream, Arc<tls::Server>),
    /// The port serves both plaintext and TLS, and the client's first byte tells which it uses.
    Either(Stream, Arc<tls::Server>),
    /// A stream whose TLS the peer listener terminates.
    Decrypted(DuplexStream),
}

type Error = Box<dyn std::error::Error + Send + Sync>;
/// How a connection ended.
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

    /// Serves the connection to its end if it is a proxy's request for [`availability`] reports. Returns any other.
    pub(super) async fn unless_monitor(
        self,
        current: &dyn Fn() -> Availability,
        shutdown: &ShutdownSignal,
    ) -> Option<Self> {
        let screen = async |stream| {
            let Stream::Tcp(stream) = stream else { return Some(stream) };
            let stream = tokio::net::TcpStream::from_std(stream).ok()?;
            if !availability::is_requested(&stream).await {
                return stream.into_std().ok().map(Stream::Tcp);
            }
            tokio::select! {
                _ = availability::report(stream, current) => None,
                () = ShutdownSignal::only(shutdown.stopping.clone()).begins() => None,
            }
        };
        // Boxed, so that a client's connection does not keep this memory.
        Some(match self {
            Self::Plain(stream) => Self::Plain(Box::pin(screen(stream)).await?),
            Self::Tls(stream, tls) => Self::Tls(Box::pin(screen(stream)).await?, tls),
            Self::Either(stream, tls) => Self::Either(Box::pin(screen(stream)).await?, tls),
            Self::Decrypted(stream) => Self::Decrypted(stream),
        })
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
        let (stream, presented) = Box::pin(self.accept(settings.header_timeout, Version::HTTP_2)).await?;
        serve(stream, presented, boxing_handler, settings, shutdown).await
    }

    /// Serves HTTP/1, and refuses HTTP/2 with `reason`. A gRPC client counts a completed HTTP/2 handshake as a working
    /// member, and sends it a share of its calls. A probe that offers both versions gets HTTP/1.
    pub(super) async fn serve_only_http1(
        self,
        handler: Handler<'_>,
        reason: &str,
        settings: &Settings,
        shutdown: ShutdownSignal,
    ) -> Ended {
        let (mut stream, presented) = self.accept(settings.header_timeout, Version::HTTP_11).await?;
        let (first, is_http2) = tokio::time::timeout(settings.header_timeout, first_bytes(&mut stream)).await??;
        if is_http2 {
            return Ok(tokio::time::timeout(settings.header_timeout, refuse_http2(stream, reason)).await??);
        }

        let handler_with_extension = |mut request: Request<Incoming>| {
            if let Some(presented) = &presented {
                request.extensions_mut().insert(presented.clone());
            }
            handler(request)
        };
        http1::serve(Prefixed { prefix: first, stream }, &handler_with_extension, settings, shutdown).await
    }

    /// Completes the TLS handshake, if there is one. Every TLS connection gets a `PresentedCertificate`, which is empty
    /// if the client was not identified.
    async fn accept(
        self,
        timeout: Duration,
        preferred: Version,
    ) -> Result<(Box<dyn Duplex>, Option<tls::PresentedCertificate>), Error> {
        let register = tokio::net::TcpStream::from_std;
        Ok(match self.detect(timeout).await? {
            Self::Either(..) => unreachable!("the protocol was detected above"),
            Self::Plain(Stream::Tcp(stream)) => (Box::new(register(stream)?), None),
            Self::Plain(Stream::Unix(stream)) => (Box::new(UnixStream::from_std(stream)?), None),
            Self::Decrypted(stream) => (Box::new(stream), Some(tls::PresentedCertificate(None))),
            Self::Tls(Stream::Tcp(stream), tls) => {
                let from = stream.peer_addr()?.ip();
                accept_tls(&tls, register(stream)?, Some(from), preferred).await?
            }
            Self::Tls(Stream::Unix(stream), tls) => {
                accept_tls(&tls, UnixStream::from_std(stream)?, None, preferred).await?
            }
        })
    }
}

async fn accept_tls(
    tls: &tls::Server,
    stream: impl Duplex + 'static,
    from: Option<IpAddr>,
    preferred: Version,
) -> Result<(Box<dyn Duplex>, Option<tls::PresentedCertificate>), Error> {
    let (stream, caller) = if preferred == Version::HTTP_2 {
        tls.accept(stream, from).await?
    } else {
        tls.accept_preferring_http1(stream, from).await?
    };
    Ok((Box::new(stream), Some(tls::PresentedCertificate(caller))))
}

/// Sends GOAWAY (RFC 9113, 6.8) in place of the server's settings. A client that did not wait for the settings learns
/// that none of its calls was processed.
async fn refuse_http2(mut stream: Box<dyn Duplex>, reason: &str) -> io::Result<()> {
    const GOAWAY: u8 = 7;
    const LAST_STREAM: u32 = 0;
    const REFUSED_STREAM: u32 = 7;

    let payload = [&LAST_STREAM.to_be_bytes()[..], &REFUSED_STREAM.to_be_bytes(), reason.as_bytes()].concat();
    let mut frame = BytesMut::new();
    frame.put_uint(payload.len() as u64, 3);
    frame.put_u8(GOAWAY);
    // No flags, and stream 0.
    frame.put_bytes(0, 5);
    frame.put_slice(&payload);
    stream.write_all(&frame).await?;
    stream.shutdown().await?;

    // Closing a socket with unread input would reset it, and the client could lose the frame.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

/// Detects the HTTP version and runs its server. `presented` is `None` for a connection without TLS.
async fn serve(
    mut stream: Box<dyn Duplex>,
    presented: Option<tls::PresentedCertificate>,
    handler: Handler<'_>,
    settings: &Settings,
    shutdown: ShutdownSignal,
) -> Ended {
    let (first, is_http2) = Box::pin(tokio::time::timeout(settings.header_timeout, first_bytes(&mut stream))).await??;
    let stream = Prefixed { prefix: first, stream };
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
        let stream = if settings.accepts_raw_targets { with_encoded_targets(stream) } else { stream };
        return Box::pin(http1::serve(stream, &handler_with_extensions, settings, shutdown)).await;
    }
    let calls = ActiveCalls::default();
    // This enforces the ping policy and the header timeout for both implementations.
    let stream = Monitored::new(stream, settings.min_ping_time, settings.header_timeout, calls.clone());
    match settings.http2 {
        Http2::Own => Box::pin(http2::serve(stream, calls, handler_with_extensions, *settings, shutdown)).await,
        Http2::Hyper => {
            Box::pin(http2::serve_with_hyper(stream, calls, handler_with_extensions, *settings, shutdown)).await
        }
    }
}

/// Keeps the stream's type, so that the HTTP/1 server is compiled only once.
fn with_encoded_targets(stream: Prefixed<Box<dyn Duplex>>) -> Prefixed<Box<dyn Duplex>> {
    Prefixed { prefix: Bytes::new(), stream: Box::new(EncodedTargets::new(stream)) }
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
