//! An HTTP port on which a long-running command answers requests for any path with its status.

use std::{convert::Infallible, future::ready, io, net::Ipv6Addr, time::Duration};

use hyper::{Request, Response, body::Incoming, http, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::sites::SitePolicy;

/// As in a member's flags, this includes IPv6 where the host has it.
pub const ALL_ADDRESSES: &str = "0.0.0.0";
const MAX_CONNECTIONS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub async fn bind(host: &str, port: u16) -> io::Result<TcpListener> {
    if host == ALL_ADDRESSES
        && let Ok(listener) = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await
    {
        return Ok(listener);
    }
    TcpListener::bind((host, port)).await
}

pub async fn serve(
    listener: TcpListener,
    status: impl Fn() -> http::Result<Response<String>> + Clone + Send + 'static,
) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() == MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let status = status.clone();
        let respond = service_fn(move |request: Request<Incoming>| {
            ready(match SitePolicy::default().check(&request.into_parts().0) {
                Ok(()) => status(),
                Err(refusal) => Ok(refusal.response()),
            })
        });
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), respond);
        connections.spawn(timeout(TIMEOUT, connection));
    }
}
