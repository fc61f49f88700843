//! Makes a unary gRPC call on a new connection, for infrequent requests. The caller sets the overall timeout.

use std::{
    io,
    task::{Context, Poll},
    time::Duration,
};

use http::uri::{InvalidUri, PathAndQuery, Uri};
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
    metadata::{AsciiMetadataValue, errors::InvalidMetadataValue},
};
use tonic_prost::ProstCodec;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("invalid URL {url:?}: {error}")]
    InvalidUrl { url: String, error: InvalidUri },
    #[error("invalid method {path:?}: {error}")]
    InvalidMethod { path: String, error: InvalidUri },
    #[error("invalid token: {0}")]
    InvalidToken(InvalidMetadataValue),
    #[error("connection timed out")]
    ConnectTimeout,
    #[error(transparent)]
    Connect(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] hyper::Error),
    /// The call ended with this gRPC status.
    #[error("code {code}: {message}")]
    Status { code: i32, message: String },
}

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
/// See [`CallError`].
pub async fn call<Reply: Message + Default + 'static, S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    connecting: impl Future<Output = io::Result<S>>,
    time_limit: Duration,
    server: &str,
    token: &str,
    path: &str,
    request: &(impl Message + Clone + 'static),
) -> Result<Reply, CallError> {
    let origin = server.parse::<Uri>().map_err(|error| CallError::InvalidUrl { url: server.to_owned(), error })?;
    let path =
        path.parse::<PathAndQuery>().map_err(|error| CallError::InvalidMethod { path: path.to_owned(), error })?;
    let mut request = tonic::Request::new(request.clone());
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse::<AsciiMetadataValue>().map_err(CallError::InvalidToken)?);
    }

    let stream = timeout(time_limit, connecting).await.map_err(|_| CallError::ConnectTimeout)??;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);

    let response = Grpc::with_origin(Connection(sender), origin).unary(request, path, ProstCodec::default()).await;
    connection.abort();
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| CallError::Status { code: status.code().into(), message: status.message().to_owned() })
}
