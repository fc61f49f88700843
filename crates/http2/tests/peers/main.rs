//! Tests the server against independent implementations: the `h2` crate and h2spec.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod h2spec;
mod pings;
mod random;
mod shutdown;
mod turns;

use std::{
    cell::Cell,
    future::{pending, poll_fn},
    pin::Pin,
    time::Duration,
};

use bytes::Bytes;
use conclave_http2::{Cancelled, Error, Incoming, Limits, serve};
use h2::client::{Builder, SendRequest};
use http::{Request, Response};
use http_body::Body;
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream},
    task::{JoinHandle, LocalSet, spawn_local},
};

const LIMITS: Limits = Limits {
    streams: 1_000,
    header_bytes: 100_000,
    stream_window: 65_535,
    connection_window: 200_000,
    pending_resets: 20,
    error_resets: 20,
    keepalive_interval: None,
    keepalive_timeout: Duration::ZERO,
};

/// Runs a test with a timeout.
fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new()
        .block_on(&runtime, async { tokio::time::timeout(Duration::from_secs(120), test).await.expect("it hangs") });
}

fn server<R: Future<Output = Response<B>> + 'static, B: Body<Data = Bytes> + Unpin + 'static>(
    socket: impl AsyncRead + AsyncWrite + Unpin + 'static,
    limits: Limits,
    call: impl Fn(Request<Incoming>) -> R + 'static,
) -> JoinHandle<Result<(), Error>> {
    spawn_local(async move { serve(socket, limits, |request| Box::pin(call(request)), &Cell::new(0), pending()).await })
}

async fn client(socket: DuplexStream, builder: &Builder) -> SendRequest<Bytes> {
    let (client, connection) = builder.handshake(socket).await.unwrap();
    spawn_local(connection);
    client
}

async fn echo(request: Request<Incoming>) -> Response<Incoming> {
    let (head, body) = request.into_parts();
    let mut response = Response::new(body);
    *response.headers_mut() = head.headers;
    response.headers_mut().insert("asked", format!("{} {}", head.method, head.uri).parse().unwrap());
    response
}

/// Reads the body and returns its length.
async fn drain(mut body: Incoming) -> Result<usize, Cancelled> {
    let mut length = 0;
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        length += frame?.into_data().unwrap().len();
    }
    Ok(length)
}

async fn read_body(mut body: h2::RecvStream) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(data) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(data.len()).unwrap();
        all.extend(data);
    }
    all
}
