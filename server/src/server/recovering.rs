//! While a member recovers: its ports answer, and say that it does. Clients are told to go elsewhere, probes that it lives
//! and is not ready.

use std::sync::{
    Arc,
    atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
};

use tokio::{sync::watch, task::LocalSet};

use super::{
    Ends, Sockets,
    connection::{Settings, for_grpc},
    listen::{places_of_others, serve_here},
};
use crate::{
    api::{self, Body, Incoming},
    failure::Failure,
    gateway,
    http::{Face, Recovering},
    node::{Prepared, Recovery},
    peer::Peers,
};

/// What answers.
#[derive(Clone)]
struct Service {
    recovery: Arc<Recovery>,
    http: Recovering,
    /// Clients may speak gRPC here.
    grpc: bool,
}

impl Service {
    fn call(&self, request: &http::Request<Incoming>) -> http::Response<Body> {
        if self.grpc && for_grpc(request) {
            return api::unavailable(&self.recovery.text());
        }
        if gateway::is_path(request.uri().path()) {
            return gateway::unavailable(&self.recovery.text());
        }
        self.http.call(Face::Client, request).map(Body::whole)
    }
}

/// Comes back with a member that may start; None: somebody asked for the end first.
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
    let (done, over) = watch::channel(false);
    let stopping = Arc::clone(&stop);
    let work = tokio::task::spawn_blocking(move || prepared.recover(&stopping));
    let local = LocalSet::new();
    for (listeners, grpc) in [(&sockets.client, true), (&sockets.http, false), (&sockets.metrics, false)] {
        let places = places_of_others();
        for listener in listeners {
            // The member's own accepting goes on with the same sockets afterwards.
            let listener = listener.try_clone().map_err(|error| format!("cannot share a socket: {error}"))?;
            let service = Service { recovery: Arc::clone(&recovery), http: http.clone(), grpc };
            let answer = move || {
                let service = service.clone();
                move |request: http::Request<Incoming>| std::future::ready(service.call(&request))
            };
            local.spawn_local(serve_here(listener, settings, Arc::clone(&places), over.clone(), answer));
        }
    }
    let outcome = local
        .run_until(async {
            let mut work = work;
            loop {
                tokio::select! {
                    outcome = &mut work => break outcome,
                    failure = super::members::cast_out(peers) => return Err(failure),
                    signal = ends.next() => {
                        tracing::info!(signal, "stopping before the member has recovered");
                        stop.store(true, Release);
                    }
                }
            }
            .map_err(|_| Failure::from("recovering panicked".to_owned()))
        })
        .await?;
    done.send_replace(true);
    // Asked for the end while the state was put in: the next start finds it there.
    if stop.load(Acquire) {
        return Ok(None);
    }
    Ok(outcome?)
}
