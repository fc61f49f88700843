//! Calls to members, over connections that are opened as they are needed.
//!
//! The gRPC proxy sends all its calls through [`Upstream::send`], which picks a member, connects if necessary, and
//! tries the next member if that fails. A gRPC request that may have reached a member is never sent again, because a
//! write could then be applied twice.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_api::Status;
use conclave_net::tls::Connector;
use conclave_state::error::Code;
use futures::{StreamExt, stream::LocalBoxStream};
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    time::timeout,
};

use super::{
    Endpoints,
    clients::{Account, Client},
    exchange::{self, Responses},
    link::{self, Pings, Slot},
    member::Member,
};
use crate::transport;

/// Connect timeout, as in etcd's proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const NO_FREE_STREAM: &str = "all its connections are full; raise its --max-concurrent-streams";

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
    tls: Option<Connector>,
    pings: Option<Pings>,
    proxy_itself: Rc<Client>,
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

fn unavailable(reason: &str) -> Status {
    Status::with(Code::Unavailable, format!("conclave: no member can be reached: {reason}"))
}

impl Upstream {
    #[must_use]
    pub fn new(endpoints: Endpoints, tls: Option<Connector>, pings: Option<Pings>) -> Self {
        Self { endpoints, tls, pings, proxy_itself: Client::proxy_itself() }
    }

    /// Returns the account for a call whose responses do not wait for a client.
    pub(super) fn own_account(&self) -> Rc<Account> {
        self.proxy_itself.new_account()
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

        let handshake = tls.connect(&url.host, Some(protocol), stream).await;
        Ok(Box::new(handshake.map_err(|error| error.to_string())?))
    }

    /// Reserves a stream to the member. Opens another connection if none has a free one.
    async fn slot_at(self: Rc<Self>, member: Rc<Member>) -> Result<Slot, String> {
        if let Some(slot) = member.links.free_slot() {
            return Ok(slot);
        }

        // The task continues if this call goes to another member. A distant member would otherwise never be connected.
        let opening = tokio::task::spawn_local(async move {
            let requested_at = Instant::now();
            let _connecting = member.connecting.lock().await;
            if let Some(slot) = member.links.free_slot() {
                return Ok(slot);
            }
            // Callers that waited for a failed attempt fail too, instead of each waiting for a timeout in turn.
            if member.has_failed_since(requested_at) {
                return Err("the last connection attempt failed".to_owned());
            }
            if !member.links.is_full() {
                self.open(&member).await.inspect_err(|reason| member.record_failure(reason))?;
            }
            member.links.free_slot().ok_or_else(|| NO_FREE_STREAM.to_owned())
        });
        opening.await.map_err(|error| error.to_string())?
    }

    async fn open(&self, member: &Rc<Member>) -> Result<(), String> {
        let connecting = async { link::open(member, self.connect(member, "h2").await?, self.pings).await };
        timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| "connection timed out".to_owned())?
    }

    /// Makes a call with these headers. Tries the next member only if the request was definitely not sent.
    ///
    /// # Errors
    /// Returns `Unavailable` if no member is reachable or the connection fails after sending.
    pub(super) async fn send(
        self: &Rc<Self>,
        path: &str,
        headers: &HeaderMap,
        body: UpstreamBody,
        account: Rc<Account>,
    ) -> Result<Response<Responses>, Status> {
        let mut reason = String::new();
        // A connection may close while a call waits for its slot.
        for _ in 0..=self.count() {
            let chosen = self.endpoints.first_usable(|member| Rc::clone(self).slot_at(member)).await;
            let (member, slot) = chosen.map_err(|reason| unavailable(&reason))?;

            let uri = format!("{}{path}", member.url);
            let uri = uri.parse::<Uri>().map_err(|error| unavailable(&error.to_string()))?;
            let mut head = Request::post(uri).body(()).expect("the method and URI are valid");
            *head.headers_mut() = forwarded_headers(headers);
            match slot.start(head) {
                Ok(started) => return exchange::run(slot, started, body, account).await,
                Err(error) => reason = error.to_string(),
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
        account: Rc<Account>,
    ) -> Result<Bytes, Status> {
        let body = UpstreamBody::Complete(Some(transport::in_frame(&message)));
        self.send(path, headers, body, account).await?.into_body().only_message(max_bytes).await
    }

    /// Sends an HTTP GET request on a new connection, to each member in turn until one responds. The wait for the
    /// response counts towards `CONNECT_TIMEOUT`.
    ///
    /// # Errors
    /// Fails if no member is reachable.
    pub(super) async fn get(&self, path: &str) -> Result<Response<Bytes>, String> {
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
                let (head, body) = sender.send_request(request).await.map_err(|error| error.to_string())?.into_parts();
                let body = body.collect().await.map_err(|error| error.to_string())?;
                Ok(Response::from_parts(head, body.to_bytes()))
            };
            timeout(CONNECT_TIMEOUT, requesting).await.unwrap_or_else(|_| Err("connection timed out".to_owned()))
        };
        self.endpoints.first_usable(fetch).await.map(|(_, response)| response)
    }
}

/// Returns the headers to forward, without hop-by-hop headers.
fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = headers.clone();
    for name in
        ["host", "connection", "keep-alive", "proxy-connection", "upgrade", "transfer-encoding", "content-length"]
    {
        forwarded.remove(name);
    }
    forwarded.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    forwarded.insert(header::TE, HeaderValue::from_static("trailers"));
    forwarded
}
