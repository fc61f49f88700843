//! Serves the gateway over WebSockets, because browsers cannot stream in both directions over HTTP/1.
//!
//! Incoming messages form the body of a `POST` to the same path, and each response line is sent as a message. The token
//! is passed in `Sec-WebSocket-Protocol: Bearer, TOKEN`, a header that web pages can set.
//!
//! References: RFC 6455; `tmc/grpc-websocket-proxy`, which etcd uses for its gateway.

use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Frame;
use tokio::{io::DuplexStream, sync::mpsc};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::server::create_response_with_body,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                Frame as Fragment,
                coding::{Data, OpCode},
            },
        },
    },
};

use super::Gateway;
use crate::transport::Body;

/// Buffer size between a WebSocket and its connection, in each direction.
const BUFFER_BYTES: usize = 16 * 1024;

/// Holds the stream to which a connection is forwarded after a protocol upgrade.
///
/// An HTTP/1 connection adds this to its requests. After the last response, it takes the stream and relays its bytes.
#[derive(Clone, Default)]
pub struct Upgrade(Arc<Mutex<Option<DuplexStream>>>);

impl Upgrade {
    fn begin(&self) -> DuplexStream {
        let (local, remote) = tokio::io::duplex(BUFFER_BYTES);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(remote);
        local
    }

    /// Takes the stream. Returns `None` if the connection was not upgraded.
    #[must_use]
    pub fn take(&self) -> Option<DuplexStream> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Whether a request asks for a WebSocket.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    let has = |name: header::HeaderName, token: &str| {
        let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|item| item.trim().eq_ignore_ascii_case(token))
    };
    has(header::CONNECTION, "upgrade") && has(header::UPGRADE, "websocket")
}

/// Responds to the upgrade request and spawns the WebSocket task.
pub(super) fn begin(gateway: &Gateway, parts: &Parts) -> Response<Body> {
    let request = Request::from_parts(parts.clone(), ());
    let (Ok(mut response), Some(upgrade)) =
        (create_response_with_body(&request, Body::empty), parts.extensions.get::<Upgrade>())
    else {
        return reject(&parts.method);
    };

    // Build the `POST` that the messages will be the body of.
    let mut head = parts.clone();
    head.method = Method::POST;
    head.headers = HeaderMap::new();
    let protocol = parts.headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    if let Some(rest) = protocol.and_then(|protocol| protocol.strip_prefix("Bearer")) {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        let token = rest.trim_start_matches(',').trim();
        head.headers.extend(HeaderValue::from_str(token).ok().map(|token| (header::AUTHORIZATION, token)));
    }

    tokio::task::spawn_local(serve(gateway.clone(), head, upgrade.begin()));
    response
}

/// Rejects an invalid upgrade as etcd does.
fn reject(method: &Method) -> Response<Body> {
    let status = if method == Method::GET { StatusCode::BAD_REQUEST } else { StatusCode::METHOD_NOT_ALLOWED };
    let mut response = Response::new(Body::full(format!("{}\n", status.canonical_reason().unwrap_or_default())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    response
}

/// Serves the WebSocket until the call ends or the client disconnects.
async fn serve(gateway: Gateway, head: Parts, stream: DuplexStream) {
    let max_bytes = Some(gateway.max_request_bytes());
    let config = WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(0);
    let config = config.max_message_size(max_bytes).max_frame_size(max_bytes);
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;

    // Messages flow from the socket through `request_tx` to the call, and return through `response_rx`.
    let (request_tx, request_rx) = mpsc::channel(1);
    let (response_tx, mut response_rx) = mpsc::channel(1);
    let mut call = pin!(call(&gateway, &head, Chunks { from: request_rx, needs_newline: false }, response_tx));
    let mut is_in_progress = true;
    // The socket is not read while a message waits here, which slows a client that sends too fast.
    let mut pending_input = None;
    loop {
        tokio::select! {
            () = &mut call, if is_in_progress => is_in_progress = false,
            line = response_rx.recv() => match line {
                Some(line) => if socket.send(Message::Frame(line)).await.is_err() { return },
                // The call has ended, and all its responses were sent.
                None => break,
            },
            message = socket.next(), if pending_input.is_none() => match message {
                Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => pending_input = Some(message.into_data()),
                // The library responds to control frames.
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return,
            },
            // The receiver is dropped once the call needs no more input.
            permit = request_tx.reserve(), if pending_input.is_some() => {
                if let (Ok(permit), Some(chunk)) = (permit, pending_input.take()) {
                    permit.send(chunk);
                }
            }
        }
    }
    let _ = socket.close(None).await;
}

/// Sends each line of the response as one message, a large one in fragments.
async fn call(gateway: &Gateway, head: &Parts, chunks: Chunks, response_tx: mpsc::Sender<Fragment>) {
    let mut body = gateway.respond(head, chunks).await.into_body();
    let mut kind = Data::Text;
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| http_body::Body::poll_frame(Pin::new(&mut body), cx)).await {
        let Ok(chunk) = frame.into_data() else { continue };
        let ends_line = chunk.ends_with(b"\n");
        let is_final = ends_line || http_body::Body::is_end_stream(&body);
        let without_newline = chunk.slice(..chunk.len() - usize::from(ends_line));
        let fragment = Fragment::message(without_newline, OpCode::Data(kind), is_final);
        kind = if is_final { Data::Text } else { Data::Continue };
        if response_tx.send(fragment).await.is_err() {
            return;
        }
    }

    // The body ended within a line, so finish its message.
    if kind == Data::Continue {
        let _ = response_tx.send(Fragment::message(Bytes::new(), OpCode::Data(kind), true)).await;
    }
}

/// The client's messages as a request body, one per line.
struct Chunks {
    from: mpsc::Receiver<Bytes>,
    /// The last message still needs its newline.
    needs_newline: bool,
}

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if std::mem::take(&mut self.needs_newline) {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"\n")))));
        }
        let chunk = std::task::ready!(self.from.poll_recv(cx));
        self.needs_newline = chunk.is_some();
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}
