//! Makes a unary gRPC call on a new connection, for infrequent requests. The caller sets the overall timeout.

use std::{
    convert::Infallible,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, Request};
use http_body::{Body, Frame};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};

/// Maximum response size. Responses are small: member lists or acknowledgements.
const MOST_BYTES: usize = 4 << 20;

/// A body with a single frame.
struct Once(Option<Bytes>);

impl Body for Once {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
    }
}

/// Connects within `patience` and makes the call. `server` is a URL without a path. An empty token is not sent.
///
/// # Errors
/// Returns a human-readable description of the failure.
pub async fn call<Reply: Message + Default, S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    connecting: impl Future<Output = io::Result<S>>,
    patience: Duration,
    server: &str,
    token: &str,
    path: &str,
    request: &impl Message,
) -> Result<Reply, String> {
    let stream = timeout(patience, connecting).await;
    let stream = stream.map_err(|_| "connection timed out".to_owned())?.map_err(|error| error.to_string())?;
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    let connection = tokio::spawn(connection);
    let message = request.encode_to_vec();
    let length = u32::try_from(message.len()).map_err(|_| "the request is too large".to_owned())?;
    let framed = [&[0][..], &length.to_be_bytes(), &message].concat();
    let mut http =
        Request::post(format!("{server}{path}")).header("content-type", "application/grpc").header("te", "trailers");
    if !token.is_empty() {
        http = http.header("token", token);
    }
    let http = http.body(Once(Some(framed.into()))).map_err(|error| error.to_string())?;
    let response = sender.send_request(http).await.map_err(|error| error.to_string())?;
    let (head, mut body) = response.into_parts();
    failure(&head.headers)?;
    let mut message = BytesMut::new();
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        match frame.map_err(|error| error.to_string())?.into_data() {
            Ok(data) if message.len() + data.len() <= MOST_BYTES => message.extend_from_slice(&data),
            Ok(_) => return Err("the response is too large".to_owned()),
            Err(frame) => frame.trailers_ref().map_or(Ok(()), failure)?,
        }
    }
    connection.abort();
    if message.len() < 5 || message[0] != 0 {
        return Err("the response has no message".to_owned());
    }
    message.advance(5);
    Reply::decode(message).map_err(|error| error.to_string())
}

/// Converts a gRPC status other than OK to an error.
fn failure(headers: &HeaderMap) -> Result<(), String> {
    match headers.get("grpc-status").map(|status| status.as_bytes()) {
        None | Some(b"0") => Ok(()),
        Some(status) => {
            let text = headers.get("grpc-message").and_then(|text| text.to_str().ok()).unwrap_or_default();
            Err(format!("code {}: {text}", String::from_utf8_lossy(status)))
        }
    }
}
