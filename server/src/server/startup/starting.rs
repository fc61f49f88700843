//! Serves a member's ports until it has started. Probes report live but not ready, and gRPC clients cannot connect.
//!
//! This runs on a thread of its own, because some start-up steps block the main thread for minutes.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use conclave_net::tls;
use conclave_node::startup::recovery::Recovery;
use tokio::{
    runtime,
    sync::{oneshot, watch},
    task::LocalSet,
};

use super::{notify, tls_setup::TlsSetup};
use crate::{
    config::Config,
    gateway,
    http::{Access, Starting},
    listener::ListenSocket,
    server::{
        Bound,
        connection::Settings,
        ports::{
            listen::{Port, PortOwner, non_client_limits, serve_on_this_thread},
            socket::Schemes,
        },
        thread_failed,
    },
    transport::{Body, Incoming},
};

/// How long connections to the client ports wait in the kernel's accept queue. A usual start is over by then, so its
/// first clients see a delay and no error. This is etcdctl's default timeout.
const CLIENT_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum PortRole {
    Client,
    Metrics,
}

/// Responds on the member's ports until it is dropped.
pub(crate) struct Probes {
    state: watch::Sender<Starting>,
    /// Asks the thread to stop accepting. It closes the enclosed channel when it has.
    stop: Option<oneshot::Sender<mpsc::Sender<()>>>,
}

impl Probes {
    /// Without `tls`, only the ports that need no certificate are served.
    pub(crate) fn start(bound: &Bound, tls: Option<&TlsSetup>, config: &Config) -> Result<Self, String> {
        notify::extend_start_timeout();
        let client_tls = tls.and_then(|tls| tls.client.clone());
        let metrics_tls = tls.and_then(|tls| tls.metrics.clone());
        let ports = [
            (PortRole::Client, share(&bound.client, &client_tls)?),
            (PortRole::Client, share(&bound.http, &client_tls)?),
            (PortRole::Metrics, share(&bound.metrics, &metrics_tls)?),
        ];

        let settings = crate::server::settings(config);
        let access = Arc::new(Access::new(config));
        let (state, states) = watch::channel(Starting::Phase("opening the data directory"));
        let (stop, stop_request) = oneshot::channel();
        let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(thread_failed)?;
        let serve_all = move || {
            let tasks = LocalSet::new();
            let (stopping, stopped) = watch::channel(false);
            for (role, listeners) in ports {
                for listener in listeners {
                    tasks.spawn_local(serve(
                        role,
                        listener,
                        settings,
                        Arc::clone(&access),
                        states.clone(),
                        stopped.clone(),
                    ));
                }
            }

            // Serve until `Probes` is dropped. Its `drop` sends a channel, and blocks until this thread drops that.
            let confirmation = tasks.block_on(&runtime, stop_request);
            stopping.send_replace(true);
            drop(confirmation);
            // Open connections close gracefully.
            runtime.block_on(tasks);
        };
        std::thread::Builder::new().name("starting".to_owned()).spawn(serve_all).map_err(thread_failed)?;
        Ok(Self { state, stop: Some(stop) })
    }

    /// Sets the activity that responses give as their reason.
    pub(crate) fn set_phase(&self, phase: &'static str) {
        self.state.send_replace(Starting::Phase(phase));
    }

    pub(crate) fn set_recovering(&self, recovery: Arc<Recovery>) {
        self.state.send_replace(Starting::Recovering(recovery));
    }
}

impl Drop for Probes {
    /// Returns when the thread accepts no more connections, so that it takes none from a member that is ready.
    fn drop(&mut self) {
        let (confirm, confirmed) = mpsc::channel();
        let Some(stop) = self.stop.take() else { return };
        if stop.send(confirm).is_ok() {
            // Nothing is ever sent: this returns when the thread drops `confirm`.
            let _ = confirmed.recv();
        }
    }
}

/// Returns further handles to the sockets, which the member uses afterwards.
fn share(sockets: &[(ListenSocket, Schemes)], tls: &Option<Arc<tls::Server>>) -> Result<Vec<Port>, String> {
    let usable = sockets.iter().filter(|(_, schemes)| tls.is_some() || *schemes == Schemes::Plain);
    let shared: std::io::Result<_> = usable.map(|(socket, schemes)| Ok((socket.try_clone()?, *schemes))).collect();
    Ok(Port::all(shared.map_err(|error| format!("cannot share a socket: {error}"))?, tls))
}

async fn serve(
    role: PortRole,
    listener: Port,
    settings: Settings,
    access: Arc<Access>,
    mut state: watch::Receiver<Starting>,
    mut stopped: watch::Receiver<bool>,
) {
    if role != PortRole::Metrics {
        tokio::select! {
            () = tokio::time::sleep(CLIENT_DELAY) => {}
            // Recovering lost data from the other members is no usual start, so clients are told at once.
            _ = state.wait_for(Starting::is_recovering) => {}
            _ = stopped.wait_for(|stopped| *stopped) => return,
        }
    }

    let owner = match role {
        PortRole::Client => PortOwner::Starting(state.clone()),
        PortRole::Metrics => PortOwner::Other,
    };
    let handler = move || {
        let state = state.clone();
        let access = Arc::clone(&access);
        move |request: http::Request<Incoming>| std::future::ready(respond(role, &access, &state.borrow(), request))
    };
    serve_on_this_thread(listener, settings, non_client_limits(), owner, stopped, handler).await;
}

fn respond(
    role: PortRole,
    access: &Access,
    state: &Starting,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let (parts, _) = request.into_parts();
    let refusal = match role {
        PortRole::Client => access.refuse_page_on_client_port(&parts),
        PortRole::Metrics => access.refuse_page(&parts),
    };
    if let Some(refusal) = refusal {
        return refusal.map(Body::full);
    }

    if role != PortRole::Metrics && gateway::is_path(parts.uri.path()) {
        return gateway::unavailable(&state.reason());
    }
    state.call(&http::Request::from_parts(parts, ())).map(Body::full)
}
