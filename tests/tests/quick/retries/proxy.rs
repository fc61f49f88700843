//! A gRPC proxy that injects one fault into a chosen request. Each write to a `LockSession` stream counts as a request.

use std::{
    convert::Infallible,
    future::poll_fn,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_tests::delay::delay;
use conclave_wire::etcdserverpb::{TxnRequest, request_op::Request as Operation};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc},
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tonic::{Status, body::Body, codegen::Service, transport::Channel};

/// The compression flag and the length that precede a gRPC message.
const MESSAGE_PREFIX_BYTES: usize = 5;
/// How long a response is held back, or the server has for a delayed message. Any value must be safe.
const DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    DropRequest,
    DropResponse,
    DelayResponse,
    /// The request runs concurrently with its retry.
    Duplicate,
    /// The request arrives between its retry and the client's next request.
    DelayPastRetry,
    /// The request arrives after the client has finished.
    DelayToEnd,
    /// The request is applied, and the caller drops its future before the response.
    Cancel,
    /// The caller drops its future, and the request arrives afterwards.
    CancelAndDelay,
}

impl Fault {
    pub(super) const ALL: [Self; 8] = [
        Self::DropRequest,
        Self::DropResponse,
        Self::DelayResponse,
        Self::Duplicate,
        Self::DelayPastRetry,
        Self::DelayToEnd,
        Self::Cancel,
        Self::CancelAndDelay,
    ];

    /// For a read, each of the others is indistinguishable from one of these.
    fn applies_to_reads(self) -> bool {
        matches!(self, Self::DropResponse | Self::DelayResponse | Self::Cancel)
    }
}

type FrameSender = mpsc::UnboundedSender<Frame<Bytes>>;

#[derive(Default)]
struct State {
    /// The number of eligible requests to forward before the fault.
    countdown: Option<usize>,
    /// The number of requests since the fault, if it was injected.
    since_fault: Option<usize>,
    delayed: Option<Request<Body>>,
    /// A message, and the abandoned stream that it belongs to.
    delayed_message: Option<(Frame<Bytes>, FrameSender)>,
    duplicate: Option<JoinHandle<()>>,
}

pub(super) struct Proxy {
    pub(super) endpoint: String,
    /// Notified when the caller must drop its future.
    pub(super) cancel: Notify,
    /// Rejects `LockSession`, as etcd does.
    pub(super) is_like_etcd: AtomicBool,
    fault: Fault,
    server: Channel,
    state: Mutex<State>,
}

impl Proxy {
    /// Accepts connections until `tasks` is dropped.
    pub(super) async fn start(server: String, fault: Fault, tasks: &mut JoinSet<()>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (endpoint, server) =
            (listener.local_addr().unwrap().to_string(), Channel::from_shared(server).unwrap().connect_lazy());
        let proxy = Arc::new(Self {
            endpoint,
            cancel: Notify::new(),
            is_like_etcd: false.into(),
            fault,
            server,
            state: Mutex::default(),
        });
        let shared = proxy.clone();
        tasks.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                socket.set_nodelay(true).unwrap();
                let proxy = shared.clone();
                let service = service_fn(move |request| {
                    let response = proxy.clone().handle(request);
                    async {
                        Ok::<_, Infallible>(
                            response.await.unwrap_or_else(|| Status::unavailable("injected fault").into_http()),
                        )
                    }
                });
                tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service));
            }
        });
        proxy
    }

    pub(super) fn arm(&self, request_index: usize) {
        *self.state.lock().unwrap() = State { countdown: Some(request_index), ..State::default() };
    }

    pub(super) fn disarm(&self) {
        self.state.lock().unwrap().countdown = None;
    }

    pub(super) fn has_injected(&self) -> bool {
        self.state.lock().unwrap().since_fault.is_some()
    }

    /// Delivers the delayed or duplicated request, and waits until the server has handled it.
    pub(super) async fn flush(&self) {
        let (delayed, duplicate) = {
            let mut state = self.state.lock().unwrap();
            (state.delayed.take(), state.duplicate.take())
        };
        if let Some(request) = delayed {
            deliver(self.server.clone(), request).await;
        }
        let delayed_message = self.state.lock().unwrap().delayed_message.take();
        if let Some((message, stream)) = delayed_message {
            let _ = stream.send(message);
            pause().await;
        }
        if let Some(task) = duplicate {
            task.await.unwrap();
        }
    }

    /// Returns `None` if the client gets no response from the server.
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Option<Response<Body>> {
        if request.uri().path().ends_with("/Run") {
            return self.relay(request).await;
        }
        let (request, is_write) = buffer(request).await?;
        // The client asks whether a write is safe to repeat before it retries.
        let precedes_retry = request.uri().path().ends_with("/Info") && self.has_injected();
        let is_probe = request.uri().path().ends_with("Health/Check");
        if precedes_retry || is_probe {
            return forward(self.server.clone(), request).await;
        }
        match self.count_request(is_write) {
            Some(0) => return self.inject(request).await,
            Some(2) if self.fault == Fault::DelayPastRetry => self.flush().await,
            _ => {}
        }
        forward(self.server.clone(), request).await
    }

    /// Returns the number of requests since the fault, which is 0 if this one takes it.
    fn count_request(&self, is_write: bool) -> Option<usize> {
        let mut state = self.state.lock().unwrap();
        state.since_fault = state.since_fault.map(|count| count + 1);
        if let Some(remaining) = state.countdown.filter(|_| is_write || self.fault.applies_to_reads()) {
            (state.countdown, state.since_fault) = (remaining.checked_sub(1), (remaining == 0).then_some(0));
        }
        state.since_fault
    }

    /// Relays a `LockSession` stream. A fault ends it for the client only, so the server takes it for the current one.
    async fn relay(self: Arc<Self>, request: Request<Incoming>) -> Option<Response<Body>> {
        if self.is_like_etcd.load(SeqCst) {
            return Some(Status::unimplemented("unknown service").into_http());
        }
        let (head, mut requests) = request.into_parts();
        let (to_server, request_body) = streamed_body();
        let (to_client, response_body) = streamed_body();
        // The server may send its headers only with the first response.
        to_server.send(requests.frame().await?.ok()?).ok()?;
        let mut opened = Box::pin(forward(self.server.clone(), Request::from_parts(head, request_body)));
        let (head, mut responses) = loop {
            tokio::select! {
                response = &mut opened => break response?.into_parts(),
                resumed = requests.frame() => to_server.send(resumed?.ok()?).ok()?,
            }
        };

        tokio::spawn(async move {
            let message = loop {
                tokio::select! {
                    response = responses.frame() => to_client.send(response?.ok()?).ok()?,
                    message = requests.frame() => {
                        let message = message?.ok()?;
                        match self.count_request(true) {
                            Some(0) if self.fault == Fault::DelayResponse => pause().await,
                            Some(0) => break message,
                            Some(2) if self.fault == Fault::DelayPastRetry => self.flush().await,
                            _ => {}
                        }
                        to_server.send(message).ok()?;
                    }
                }
            };
            self.inject_into_stream(message, &to_server).await;
            drop(to_client);
            while let Some(Ok(_)) = responses.frame().await {}
            Some(())
        });
        Some(Response::from_parts(head, response_body))
    }

    async fn inject_into_stream(&self, message: Frame<Bytes>, stream: &FrameSender) {
        match self.fault {
            Fault::DropRequest | Fault::DelayResponse => {}
            Fault::Duplicate => drop(stream.send(message)),
            Fault::DropResponse | Fault::Cancel => {
                let _ = stream.send(message);
                pause().await;
            }
            Fault::DelayPastRetry | Fault::DelayToEnd | Fault::CancelAndDelay => {
                self.state.lock().unwrap().delayed_message = Some((message, stream.clone()));
            }
        }
        if matches!(self.fault, Fault::Cancel | Fault::CancelAndDelay) {
            self.cancel.notify_waiters();
        }
    }

    async fn inject(&self, request: Request<Body>) -> Option<Response<Body>> {
        let server = self.server.clone();
        match self.fault {
            Fault::DropRequest => {}
            Fault::DropResponse | Fault::Cancel => drop(forward(server, request).await),
            Fault::DelayResponse => {
                let response = forward(server, request).await;
                pause().await;
                return response;
            }
            Fault::Duplicate => self.state.lock().unwrap().duplicate = Some(tokio::spawn(deliver(server, request))),
            Fault::DelayPastRetry | Fault::DelayToEnd | Fault::CancelAndDelay => {
                self.state.lock().unwrap().delayed = Some(request)
            }
        }
        if matches!(self.fault, Fault::Cancel | Fault::CancelAndDelay) {
            self.cancel.notify_waiters();
        }
        None
    }
}

/// Reads a unary request into memory, and returns whether it is a write. Streams count as reads.
async fn buffer(request: Request<Incoming>) -> Option<(Request<Body>, bool)> {
    let method = request.uri().path().rsplit('/').next()?.to_owned();
    if ["LeaseKeepAlive", "Watch", "Observe", "Range", "Info"].contains(&&*method) {
        return Some((request.map(Body::new), false));
    }
    let (head, body) = request.into_parts();
    let body: Bytes = body.collect().await.ok()?.to_bytes();
    let is_write = method != "Txn" || {
        let txn = TxnRequest::decode(body.get(MESSAGE_PREFIX_BYTES..)?).ok()?;
        txn.success.iter().chain(&txn.failure).any(|op| !matches!(op.request, Some(Operation::RequestRange(_))))
    };
    Some((Request::from_parts(head, Body::new(Full::new(body))), is_write))
}

async fn forward(mut server: Channel, request: Request<Body>) -> Option<Response<Body>> {
    poll_fn(|context| server.poll_ready(context)).await.ok()?;
    server.call(request).await.ok()
}

/// Sends an abandoned request.
async fn deliver(server: Channel, request: Request<Body>) {
    let _ = timeout(super::LIMIT, forward(server, request)).await;
}

async fn pause() {
    delay(DELAY, "the delay is the injected fault").await;
}

fn streamed_body() -> (FrameSender, Body) {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let frames = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|frame| frame.map(Ok::<_, Infallible>)));
    (sender, Body::new(StreamBody::new(frames)))
}
