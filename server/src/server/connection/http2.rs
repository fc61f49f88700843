//! Runs an HTTP/2 connection on the implementation that `--http2` selects: `conclave-http2` or hyper.
//!
//! `connection` calls one of the two functions here once it has seen the HTTP/2 preface. Both apply the same limits.
//! Both also keep `calls` up to date, the number of requests in progress. The [`Monitored`] stream reads that number,
//! because a client with a request in progress may ping more often than an idle client.

use std::{
    convert::Infallible,
    future::Future,
    pin::{Pin, pin},
    task::Context,
};

use conclave_api::{CONNECTION_WINDOW, STREAM_WINDOW};
use conclave_http2::AnyAuthority;
use futures::FutureExt;
use http::{Request, Response};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    Ended, Settings,
    coalesce::BufferedConnection,
    pings::{ActiveCalls, Monitored},
    prefixed::Prefixed,
    shutdown::{ShutdownSignal, poll_until_closed},
};
use crate::transport::{Body, Incoming};

/// Bytes that hyper may buffer per stream beyond the flow control window. Chunks are up to 64 KiB.
const SEND_BUFFER: usize = 128 * 1024;

/// Serves the connection with `conclave-http2`, which runs all calls in the connection's task.
pub(super) async fn serve<S, R>(
    stream: Monitored<Prefixed<S>>,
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

/// Serves the connection with hyper, which spawns a task for each call.
pub(super) async fn serve_with_hyper<S, R>(
    stream: Monitored<Prefixed<S>>,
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
