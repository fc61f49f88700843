//! Starts the service registry and its front ends. Each has its own thread, so that none can delay another.
//!
//! The front ends are xDS, Consul's HTTP API and DNS. Each reaches the member through a [`Gate`], which admits its requests.
//! The [`zookeeper`] front end does not use the registry, and starts separately.

mod dns;
pub(super) mod zookeeper;

use std::{
    rc::Rc,
    sync::Arc,
    thread::{self, JoinHandle},
};

use conclave_api::Gate;
use conclave_dns::Responder;
use conclave_net::{connection_limits::ConnectionLimits, reload::Live, tls, url::Endpoint};
use conclave_node::{handle::Handle, startup::Node};
use conclave_registry::{Options, Registry};
use conclave_storage::types::Revision;
use futures::FutureExt;
use http::{Request, Response};
use tokio::{
    runtime,
    sync::watch::Receiver,
    task::{JoinSet, LocalSet},
};

use super::{
    connection::Settings,
    ports::{
        listen::{Port, PortOwner, serve_on_this_thread},
        services::Services,
        socket::{ClosedPort, Schemes},
    },
    thread_failed,
};
use crate::{
    config::Config,
    http::{FrontEndMetrics, PeerProber},
    listener::ListenSocket,
    transport::{self, Body, Incoming},
};
use dns::DnsSockets;

/// The URLs of the front ends. Those with TLS use the client port's certificates.
pub(super) fn urls(config: &Config) -> impl Iterator<Item = &Endpoint> {
    config.registry.listen_xds.iter().chain(&config.front_ends.listen_consul)
}

/// The number of front-end threads that [`start`] spawns.
pub(super) fn thread_count(config: &Config) -> usize {
    usize::from(!config.registry.listen_xds.is_empty())
        + usize::from(!config.front_ends.listen_dns.is_empty())
        + usize::from(!config.front_ends.listen_consul.is_empty())
}

fn any_enabled(config: &Config) -> bool {
    thread_count(config) > 0 || config.front_ends.http_sd
}

pub(super) fn metrics(Config { front_ends, .. }: &Config) -> FrontEndMetrics {
    FrontEndMetrics {
        dns: (!front_ends.listen_dns.is_empty()).then(Arc::default),
        consul: (!front_ends.listen_consul.is_empty()).then(Arc::default),
        http_sd: front_ends.http_sd.then(Arc::default),
    }
}

pub(super) fn registry(config: &Config, peer_pages: &Arc<crate::peer::PeerPages>) -> Result<Arc<Registry>, String> {
    Ok(Arc::new(Registry::new(registry_options(config)?).with_peers(Arc::new(PeerProber(Arc::clone(peer_pages))))))
}

fn registry_options(config: &Config) -> Result<Options, String> {
    let trust = config.registry.probe_ca_file.clone().map(|path| {
        let policy = tls::TrustPolicy::File(tls::File::new("--health-checks-ca-file", &path));
        Live::new("TLS", vec![path], move || tls::client_config(&tls::TlsFlags::default(), &policy, None))
    });
    Ok(Options {
        methods: config.registry.probe_methods.clone(),
        trust: trust.transpose()?.map(Arc::new),
        preload: any_enabled(config),
        anonymous_user: config.registry.anonymous_user.clone(),
        max_instances: config.registry.max_instances,
        max_probes: config.registry.max_probes,
        max_watchers: config.registry.max_watchers,
        max_leases: config.limits.leases as u64,
        targets: config.health_checks.clone(),
        own_ports: config.listen_urls().map(|url| url.port).collect(),
    })
}

/// The ports of the front ends, which [`start`] opens.
pub(super) struct FrontEndSockets {
    xds: ClosedPort,
    consul: ClosedPort,
}

impl FrontEndSockets {
    pub(super) fn bind(config: &Config) -> Result<Self, String> {
        // Like the others, the DNS port is only checked here.
        bind_dns(config)?;
        Ok(Self {
            xds: ClosedPort::check(&config.registry.listen_xds, "listen-xds-urls", config.reuse_port)?,
            consul: ClosedPort::check(&config.front_ends.listen_consul, "listen-consul-urls", config.reuse_port)?,
        })
    }
}

fn bind_dns(config: &Config) -> Result<Vec<DnsSockets>, String> {
    config.front_ends.listen_dns.iter().map(|url| DnsSockets::bind(url, config.reuse_port)).collect()
}

/// Starts the threads, which end when the member stops.
pub(super) fn start(
    config: &Config,
    (sockets, tls): (FrontEndSockets, Option<Arc<tls::Server>>),
    node: &Node,
    services: &Services,
    limits: &Arc<ConnectionLimits>,
) -> Result<Vec<JoinHandle<()>>, String> {
    let settings = super::settings(config);
    let stopping = services.stopping();
    let mut threads = Threads { node, services, tls, limits, settings, stopping, started: Vec::new() };
    threads.serve_http("xds", settings, sockets.xds.open()?, |gate| {
        move |request| transport::xds::serve(gate.clone(), request)
    })?;
    if !config.front_ends.listen_consul.is_empty() && config.compaction.automatic.is_none() {
        tracing::warn!(
            "Consul's clients never compact, so history will fill the quota; remove --auto-compaction-retention=0"
        );
    }
    let dns_port = config.front_ends.listen_dns.iter().min_by_key(|url| url.is_loopback()).map(|url| url.port);
    let consul = conclave_consul::Options { dns_port, ..config.front_ends.consul.clone() };
    threads.serve_consul(sockets.consul.open()?, consul)?;
    threads.serve_dns(bind_dns(config)?, config.front_ends.dns.clone())?;

    let registry = services.registry();
    let reconnect_timeout = config.front_ends.reconnect_timeout;
    let check_counters = services.check_counters();
    let mut stopping = services.stopping();
    threads.started.push(spawn_runtime("registry", node, move |handle| async move {
        tokio::select! {
            // Ends Consul sessions. It runs even without a Consul port, because any member may become the leader.
            () = conclave_consul::run_reaper(&registry, &handle, reconnect_timeout) => {}
            () = Arc::clone(&registry).run(handle.clone(), check_counters.unwrap_or_default()) => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    })?);
    Ok(threads.started)
}

/// Runs `work` on a new thread, within a `LocalSet`.
fn spawn_runtime<F: Future<Output = ()>>(
    name: &str,
    node: &Node,
    work: impl FnOnce(Handle) -> F + Send + 'static,
) -> Result<JoinHandle<()>, String> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(thread_failed)?;
    // The handle's task must run on the new runtime.
    let handle = {
        let _entered = runtime.enter();
        node.handle()
    };
    let run = move || {
        LocalSet::new().block_on(&runtime, async { work(handle).await });
        // Dropping the runtime would wait for blocking tasks, and a health check may be stuck in a DNS lookup.
        runtime.shutdown_background();
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map_err(thread_failed)
}

struct Threads<'a> {
    node: &'a Node,
    services: &'a Services,
    tls: Option<Arc<tls::Server>>,
    /// Shared with the client port.
    limits: &'a Arc<ConnectionLimits>,
    settings: Settings,
    stopping: Receiver<bool>,
    started: Vec<JoinHandle<()>>,
}

impl Threads<'_> {
    /// Starts a front end. `work` must return after [`Gate::stopping`].
    fn spawn<F: Future<Output = ()>>(
        &mut self,
        name: &str,
        work: impl FnOnce(Gate, Handle) -> F + Send + 'static,
    ) -> Result<(), String> {
        // Each front-end thread has its own call counters, numbered in the order of starting.
        let make_gate = self.services.for_front_end(self.started.len());
        self.started.push(spawn_runtime(name, self.node, move |handle| work(make_gate(handle.clone()), handle))?);
        Ok(())
    }

    fn serve_dns(&mut self, sockets: Vec<DnsSockets>, options: conclave_dns::Options) -> Result<(), String> {
        // A front end has metrics only if it is enabled.
        let Some(metrics) = self.services.http().front_ends.dns.clone() else { return Ok(()) };
        let limits = Arc::clone(self.limits);
        let registry = self.services.registry();
        self.spawn("dns", move |gate, _| async move {
            // Queries wait in the sockets until the catalog is loaded. A forwarder tries another member after a silence,
            // but may pass SERVFAIL on and cache it.
            let loaded = async { while registry.catalog_at(Revision(1)).await.is_err() {} };
            tokio::select! {
                () = loaded => {}
                () = gate.stopping() => return,
            }

            let responder = Rc::new(Responder::new(gate.clone(), options, metrics));
            if let Err(error) =
                sockets.into_iter().try_for_each(|sockets| sockets.serve(&responder, &registry, &limits))
            {
                tracing::error!(%error, "cannot serve DNS");
            }
            gate.stopping().await;
        })
    }

    fn serve_consul(
        &mut self,
        sockets: Vec<(ListenSocket, Schemes)>,
        options: conclave_consul::Options,
    ) -> Result<(), String> {
        let Some(metrics) = self.services.http().front_ends.consul.clone() else { return Ok(()) };
        let access = self.services.http().access.clone();
        let settings = Settings { accepts_raw_targets: true, ..self.settings };
        self.serve_http("consul", settings, sockets, move |gate| {
            let consul = Rc::new(conclave_consul::Frontend::new(gate, options, metrics));
            move |request: Request<Incoming>| {
                let (mut parts, mut body) = request.into_parts();
                if let Some(rejection) = access.refuse_unlisted_host(&parts).or_else(|| access.refuse_page(&parts)) {
                    return std::future::ready(rejection.map(Body::full)).left_future();
                }
                let consul = Rc::clone(&consul);
                async move { consul.call(&mut parts, &mut body).await.map(Body::full) }.right_future()
            }
        })
    }

    /// Starts an HTTP front end, if it has sockets. `make_handler` creates its request handler.
    fn serve_http<H, R>(
        &mut self,
        name: &str,
        settings: Settings,
        sockets: Vec<(ListenSocket, Schemes)>,
        make_handler: impl FnOnce(Gate) -> H + Send + 'static,
    ) -> Result<(), String>
    where
        H: Fn(Request<Incoming>) -> R + 'static,
        R: Future<Output = Response<Body>> + 'static,
    {
        if sockets.is_empty() {
            return Ok(());
        }

        let listeners = Port::all(sockets, &self.tls);
        let limits = Arc::clone(self.limits);
        let stopping = self.stopping.clone();

        self.spawn(name, move |gate, handle| async move {
            let memory = gate.memory().clone();
            let handler = Rc::new(make_handler(gate));
            let mut accepting = JoinSet::new();
            for listener in listeners {
                let handler = Rc::clone(&handler);
                let per_connection = move || {
                    let handler = Rc::clone(&handler);
                    move |request: Request<Incoming>| {
                        // `serve_on_this_thread` attached the connection's `Backlog` to the request. Recording there
                        // how much the client reads keeps the connection from being closed as stalled.
                        let backlog = request.extensions().get().cloned().unwrap_or_default();
                        handler(request).map(move |response| response.map(|body| body.record_reads_in(backlog)))
                    }
                };
                let limits = Arc::clone(&limits);
                let owner = PortOwner::FrontEnd(handle.clone(), memory.clone());
                accepting.spawn_local(serve_on_this_thread(
                    listener,
                    settings,
                    limits,
                    owner,
                    stopping.clone(),
                    per_connection,
                ));
            }
            accepting.join_all().await;
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, read};

    #[test]
    fn the_registry_knows_the_port_of_every_listener() {
        let arguments = [
            "--listen-zookeeper-urls=zk://127.0.0.1:2181",
            "--listen-metrics-urls=http://127.0.0.1:2381",
            "--listen-client-http-urls=http://127.0.0.1:2382",
            "--listen-consul-urls=http://127.0.0.1:8500",
            "--listen-xds-urls=http://127.0.0.1:8502",
            "--listen-dns=127.0.0.1:8600",
        ];
        let Ok(Invocation::Serve(config)) = read(arguments.map(str::to_owned), []) else { panic!("invalid flags") };

        let mut ports = registry_options(&config).expect("no CA file is read").own_ports;
        ports.sort_unstable();
        assert_eq!(ports, [2181, 2379, 2380, 2381, 2382, 8500, 8502, 8600]);
    }
}
