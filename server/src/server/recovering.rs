//! Serves a member's ports during recovery. Clients get `Unavailable`, and probes report live but not ready.

use std::sync::{
    Arc,
    atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
};

use conclave_node::startup::{Prepared, recovery::Recovery};
use conclave_storage::failure::Failure;
use tokio::{sync::watch, task::LocalSet};

use super::{
    Ends, Sockets,
    connection::{Settings, for_grpc},
    listen::{non_client_limits, serve_on_this_thread},
};
use crate::{
    gateway,
    http::{EndpointSet, Recovering},
    peer::Peers,
    transport::{self, Body, Incoming},
};

/// The request handler used during recovery.
#[derive(Clone)]
struct Service {
    recovery: Arc<Recovery>,
    http: Recovering,
    /// This port serves gRPC.
    grpc: bool,
}

impl Service {
    fn call(&self, request: &http::Request<Incoming>) -> http::Response<Body> {
        if self.grpc && for_grpc(request) {
            return transport::unavailable(&self.recovery.text());
        }
        if gateway::is_path(request.uri().path()) {
            return gateway::unavailable(&self.recovery.text());
        }
        self.http.call(EndpointSet::Client, request).map(Body::full)
    }
}

/// Recovers the member if needed. Returns `None` if a signal arrives first.
pub(super) async fn recover(
    prepared: Prepared,
    sockets: &Sockets,
    settings: Settings,
    peers: &Peers,
    ends: &mut Ends,
) -> Result<Option<Prepared>, Failure> {
    let Some(recovery) = prepared.recovery() else { return Ok(Some(prepared)) };
    let http = Recovering::new(Arc::clone(&recovery));
    let stop = Arc::new(AtomicBool::new(false));
    let (done, shutdown) = watch::channel(false);
    let stopping = Arc::clone(&stop);
    let work = tokio::task::spawn_blocking(move || prepared.recover(&stopping));
    let local = LocalSet::new();
    for (listeners, grpc) in [(&sockets.client, true), (&sockets.http, false), (&sockets.metrics, false)] {
        let limits = non_client_limits();
        for listener in listeners {
            // The member reuses these sockets after recovery.
            let listener = listener.try_clone().map_err(|error| format!("cannot share a socket: {error}"))?;
            let service = Service { recovery: Arc::clone(&recovery), http: http.clone(), grpc };
            let response = move || {
                let service = service.clone();
                move |request: http::Request<Incoming>| std::future::ready(service.call(&request))
            };
            local.spawn_local(serve_on_this_thread(
                listener,
                settings,
                Arc::clone(&limits),
                None,
                shutdown.clone(),
                response,
            ));
        }
    }
    let outcome = local
        .run_until(async {
            let mut work = work;
            loop {
                tokio::select! {
                    outcome = &mut work => break outcome,
                    failure = super::members::expel(peers) => return Err(failure),
                    signal = ends.next() => {
                        tracing::info!(signal, "stopping before the member has recovered");
                        stop.store(true, Release);
                    }
                }
            }
            .map_err(|_| Failure::from("the recovery task panicked".to_owned()))
        })
        .await?;
    done.send_replace(true);
    // A signal arrived during the install. The next start finds the recovered state.
    if stop.load(Acquire) {
        return Ok(None);
    }
    Ok(outcome?)
}
