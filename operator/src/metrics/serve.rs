//! Serves `/metrics` and the health checks.

use std::{convert::Infallible, sync::Arc, time::Duration};

use conclave_net::sites::SitePolicy;
use http_body_util::Full;
use hyper::{Response, body::Bytes, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::Semaphore};

/// Connection limit. A scraper keeps one connection, and the kubelet opens one at a time.
const CONNECTIONS: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves requests until the future is dropped. `metrics` renders the Prometheus text format.
pub async fn serve(
    listener: TcpListener,
    metrics: impl Fn() -> prometheus::Result<String> + Send + Sync + 'static,
    is_ready: impl Fn() -> bool + Clone + Send + Sync + 'static,
) -> Infallible {
    let metrics = Arc::new(metrics);
    let permits = Arc::new(Semaphore::new(CONNECTIONS));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let Ok((stream, _)) = listener.accept().await else {
            // The error may be transient, such as running out of file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let metrics = Arc::clone(&metrics);
        let is_ready = is_ready.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let response = service_fn(|request| std::future::ready(respond(request, &*metrics, is_ready())));
            let mut connection = http1::Builder::new();
            connection.timer(TokioTimer::new()).header_read_timeout(TIMEOUT);
            // A client that disconnects is not an error for the operator.
            _ = connection.serve_connection(TokioIo::new(stream), response).await;
        });
    }
}

fn respond<B>(
    request: hyper::Request<B>,
    metrics: impl Fn() -> prometheus::Result<String>,
    is_ready: bool,
) -> Result<Response<Full<Bytes>>, hyper::http::Error> {
    let (request, _) = request.into_parts();
    if let Err(refusal) = SitePolicy::default().check(&request) {
        return Ok(refusal.response().map(Full::from));
    }

    let (status, body) = match request.uri.path() {
        "/metrics" => metrics().map_or_else(|error| (500, error.to_string()), |text| (200, text)),
        "/readyz" if !is_ready => (503, "not ready; the log names the cause\n".to_owned()),
        // A standby is as healthy as the leader.
        "/livez" | "/healthz" | "/readyz" => (200, "ok\n".to_owned()),
        _ => (404, "not found; use /metrics, /livez or /readyz\n".to_owned()),
    };
    Response::builder().status(status).header("content-type", "text/plain; version=0.0.4").body(Full::from(body))
}
