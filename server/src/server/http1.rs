//! Runs an HTTP/1 connection. `connection` calls [`serve`] if the first bytes are not the HTTP/2 preface.
//!
//! A [`parking::Connection`], which wraps hyper, answers the requests. The last request may upgrade the connection to a
//! WebSocket. The JSON gateway then speaks that protocol in a task of its own, at the far end of an in-memory pipe, and
//! this module copies bytes between the socket and the pipe.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use http::Request;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, DuplexStream};

use super::{
    coalesce::BufferedConnection,
    connection::{Ended, Handler, Settings},
    parking,
    resumed::Resumed,
    shutdown::{ShutdownSignal, poll_until_closed},
};
use crate::{
    gateway::{self, Upgrade},
    transport::Incoming,
};

/// Serves HTTP/1 requests. Then closes the connection, unless the last request upgraded it to a WebSocket.
pub(super) async fn serve<S>(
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
    let mut connection = parking::Connection::new(stream.clone(), &respond, settings);

    // `serve_then_close` is polled many times, and keeps its state in these three variables.
    let mut stream_to_close = stream.clone();
    // Set after the last request. Closing the stream may take further polls, which must not poll hyper again.
    let mut requests_done = false;
    // The pipe from `upgrade`, if the last request left one. The stream then stays open for the relay.
    let mut upgraded = None;
    let serve_then_close =
        |connection: &mut parking::Connection<'_, Resumed<S>>, cx: &mut Context<'_>| -> Poll<Ended> {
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
    // This sends the buffered output after each poll, and calls `finish` when the server starts to shut down.
    poll_until_closed(&mut connection, serve_then_close, parking::Connection::finish, &stream, shutdown.clone())
        .await?;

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
    // The relay has no graceful shutdown of its own to start, so the callback for that is empty.
    poll_until_closed(&mut both, |both, cx| both.as_mut().poll(cx), |_| {}, stream, shutdown).await
}
