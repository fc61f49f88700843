//! Makes a unary gRPC call on a new connection, for infrequent requests. The caller sets the overall timeout.

use std::{
    io,
    task::{Context, Poll},
    time::Duration,
};

use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tonic::{
    body::Body,
    client::Grpc,
    codegen::{BoxFuture, Service},
};
use tonic_prost::ProstCodec;

/// Lets tonic use a connection that the caller opened, with the caller's TLS settings and address checks.
struct Connection(http2::SendRequest<Body>);

impl Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// Connects within `time_limit` and makes the call. `server` is a URL without a path. An empty token is not sent.
/// tonic limits the response to 4 MiB.
///
/// # Errors
/// Returns a human-readable description of the failure.
pub async fn call<Reply: Message + Default + 'static, S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    connecting: impl Future<Output = io::Result<S>>,
    time_limit: Duration,
    server: &str,
    token: &str,
    path: &str,
    request: &(impl Message + Clone + 'static),
) -> Result<Reply, String> {
    let origin = server.parse().map_err(|error| format!("invalid URL {server:?}: {error}"))?;
    let path = path.parse().map_err(|error| format!("invalid method {path:?}: {error}"))?;
    let mut request = tonic::Request::new(request.clone());
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().map_err(|error| format!("invalid token: {error}"))?);
    }
    let stream = timeout(time_limit, connecting).await;
    let stream = stream.map_err(|_| "connection timed out".to_owned())?.map_err(|error| error.to_string())?;
    let (sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    let connection = tokio::spawn(connection);
    let response = Grpc::with_origin(Connection(sender), origin).unary(request, path, ProstCodec::default()).await;
    connection.abort();
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| format!("code {}: {}", i32::from(status.code()), status.message()))
}
