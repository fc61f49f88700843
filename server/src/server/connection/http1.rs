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
    Ended, Handler, Settings,
    coalesce::BufferedConnection,
    parking,
    prefixed::Prefixed,
    shutdown::{ShutdownSignal, poll_until_closed},
};
use crate::{
    gateway::{self, Upgrade},
    transport::Incoming,
};

enum Phase {
    /// hyper is answering requests.
    Requests,
    /// The last request was answered, and the stream is being closed.
    Closing,
    /// The last request opened a WebSocket, so the stream stays open. Holds the pipe to the WebSocket task.
    Upgraded(DuplexStream),
}

/// Serves HTTP/1 requests. Then closes the connection, unless the last request upgraded it to a WebSocket.
pub(super) async fn serve<S>(
    stream: Prefixed<S>,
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

    let mut stream_to_close = stream.clone();
    let mut phase = Phase::Requests;
    let advance = |connection: &mut parking::Connection<'_, Prefixed<S>>, cx: &mut Context<'_>| -> Poll<Ended> {
        loop {
            match phase {
                Phase::Requests => {
                    ready!(connection.poll_requests(cx))?;
                    phase = upgrade.take().map_or(Phase::Closing, Phase::Upgraded);
                }
                Phase::Closing => return Pin::new(&mut stream_to_close).poll_shutdown(cx).map_err(Into::into),
                Phase::Upgraded(_) => return Poll::Ready(Ok(())),
            }
        }
    };
    poll_until_closed(&mut connection, advance, parking::Connection::begin_shutdown, &stream, shutdown.clone()).await?;

    if let Phase::Upgraded(pipe) = phase {
        let unparsed_input = connection.stop_hyper();
        Box::pin(relay(&stream, &unparsed_input, pipe, shutdown)).await?;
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
