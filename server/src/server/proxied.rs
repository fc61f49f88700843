//! Starts and stops `conclave gateway` and `conclave grpc-proxy`.
//!
//! The gateway relays TCP connections to the members, and the gRPC proxy relays calls. Their logic is in `proxy`.

use std::{
    future::Future, net::TcpListener, path::Path, pin::Pin, process::ExitCode, rc::Rc, sync::Arc, time::Duration,
};

use clap::Parser;
use conclave_net::{
    dial, lookup,
    sites::SitePolicy,
    tls::{self, TlsFlags, TlsVersions, TrustPolicy},
    url::{Endpoint, Url},
};
use http::{Request, Response};
use rustls::pki_types::ServerName;
use send_wrapper::SendWrapper;
use tokio::{sync::watch, task::LocalSet, time::timeout};
use tokio_rustls::TlsConnector;

use super::{
    MainRuntime,
    connection::Settings,
    logging,
    ports::{
        descriptors,
        listen::{Port, PortOwner, serve_on_this_thread},
        routing::for_grpc,
        socket,
    },
    startup::notify,
};
use crate::{
    config::{LogConfig, LogOutput},
    listener::{Accepted, ListenSocket, Listener, PortKind, Stream},
    proxy::{
        Client, Clients, Command, Discover, Endpoints, GatewayFlags, HighestRevision, Options, Pings, Proxy,
        ProxyFlags, Start, Upstream, relay,
    },
    transport::{Body, Incoming},
};

/// After a member was unreachable, the others are preferred for this long.
const ENDPOINT_COOLDOWN: Duration = Duration::from_secs(1);
/// TLS handshake timeout for validating a member found through DNS.
const MEMBER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// This limit and the next three equal the defaults of a member's listeners.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES: u32 = 16 << 10;
/// Maximum HTTP/2 streams that a client may open and reset before the proxy handles them.
const PENDING_RESETS: usize = 65_536;
/// Maximum HTTP/2 streams that the proxy resets because of a client's errors.
const ERROR_RESETS: usize = 1_024;
/// Limits calls per connection, which use memory here as on a member.
const MAX_STREAMS: u32 = 65_536;

/// Runs a proxy command. `arguments` excludes the program name.
pub(super) fn run(arguments: impl Iterator<Item = String>) -> ExitCode {
    let line = std::iter::once("conclave".to_owned()).chain(arguments);
    let result = match Command::try_parse_from(line) {
        Ok(Command::Gateway { start: Start::Start(flags) }) => gateway(&flags),
        Ok(Command::GrpcProxy { start: Start::Start(flags) }) => flags.check().and_then(|()| grpc_proxy(&flags)),
        Err(error) => {
            // Ignore a closed pipe.
            let _ = error.print();
            // etcd exits with 1 here instead of the usual 2.
            return if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        }
    };
    let code = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            logging::write_stderr(format!("conclave: {reason}\n"));
            ExitCode::FAILURE
        }
    };
    logging::flush();
    code
}

fn start_log(level: tracing::Level) -> Result<(), String> {
    logging::start(&LogConfig {
        level,
        json: true,
        outputs: vec![LogOutput::Stderr],
        rotation: None,
        slow_call: Duration::ZERO,
        slow_apply: Duration::ZERO,
        audit: None,
        traces: None,
    })
}

fn gateway(flags: &GatewayFlags) -> Result<(), String> {
    let MainRuntime { runtime, mut stop_signals } = MainRuntime::new().map_err(|failure| failure.text)?;
    start_log(tracing::Level::INFO)?;
    let listener = listen(&flags.listen_addr)?;
    let limits = descriptors::proxy_limits();

    runtime.block_on(LocalSet::new().run_until(async {
        let member_urls = members(&flags.discover, "http").await?;
        let Discover { discovery_srv, insecure_discovery, .. } = &flags.discover;
        let member_urls = if discovery_srv.is_empty() || *insecure_discovery {
            member_urls
        } else {
            verified_members(member_urls, discovery_srv, &flags.trusted_ca_file).await?
        };
        reject_self_loop(&listener, &member_urls).await?;

        let names: Vec<_> = member_urls.iter().map(|(_, url)| url.to_string()).collect();
        let endpoints = Endpoints::start(member_urls, flags.retry_delay).await;
        let mut listener =
            Listener::new(ListenSocket::Tcp(listener), PortKind::Other, limits).map_err(|error| error.to_string())?;
        tracing::info!(endpoints = names.join(","), "ready to proxy client requests");
        notify::ready();

        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                signal = stop_signals.next() => {
                    tracing::info!(signal, "stopping");
                    return Ok(());
                }
            };
            let Accepted { stream: Stream::Tcp(client), slot, .. } = accepted else {
                unreachable!("the gateway listens on a TCP socket")
            };
            let Ok(client) = tokio::net::TcpStream::from_std(client) else { continue };
            let endpoints = endpoints.clone();
            tokio::task::spawn_local(async move {
                // The connection counts against the connection limit until `slot` is dropped.
                let _slot = slot;
                if let Err(error) = relay(client, &endpoints).await {
                    tracing::debug!(%error, "a connection ended");
                }
            });
        }
    }))
}

/// Binds `HOST:PORT`.
fn listen(address: &str) -> Result<TcpListener, String> {
    socket::bind_network(&Url::parse(&format!("http://{address}"))?, "listen-addr", /* reuse_port */ false)
}

/// Returns the members' priorities and URLs.
///
/// A priority comes from an SRV record, and the lowest is tried first. All of `--endpoints` have priority 0.
async fn members(discover: &Discover, default_scheme: &str) -> Result<Vec<(u16, Url)>, String> {
    let Discover { endpoints, discovery_srv, discovery_srv_name, insecure_discovery } = discover;
    if !discovery_srv.is_empty() {
        let mut member_urls = conclave_net::dns::for_clients(discovery_srv, discovery_srv_name).await?;
        member_urls.retain(|(_, url)| url.tls || *insecure_discovery);
        if member_urls.is_empty() {
            return Err(format!(
                "the SRV records of {discovery_srv} list only members without TLS; set --insecure-discovery to use \
                 them"
            ));
        }
        return Ok(member_urls);
    }

    let url = |text: &String| {
        let text = if text.contains("://") { text.clone() } else { format!("{default_scheme}://{text}") };
        let port_is_missing = text.rsplit(':').next().is_none_or(|port| port.parse::<u16>().is_err());
        Url::parse(&if port_is_missing { format!("{text}:2379") } else { text }).map(|url| (0, url))
    };
    Ok(endpoints.iter().map(url).collect::<Result<Vec<_>, _>>()?)
}

/// Keeps the discovered members that present a valid certificate for the domain.
async fn verified_members(
    member_urls: Vec<(u16, Url)>,
    domain: &str,
    ca_file: &Path,
) -> Result<Vec<(u16, Url)>, String> {
    let policy = trust_policy(ca_file, "--trusted-ca-file");
    let tls = TlsConnector::from(Arc::new(tls::client_config(&TlsFlags::default(), &policy, None)?));
    let name = ServerName::try_from(domain.to_owned()).map_err(|error| format!("{domain}: {error}"))?;

    let mut verified = Vec::new();
    for (priority, url) in member_urls {
        let handshake = async {
            let stream = dial::connect(None, &url.host, url.port).await?;
            timeout(MEMBER_HANDSHAKE_TIMEOUT, tls.connect(name.clone(), stream)).await?
        };
        match handshake.await {
            Ok(_) => verified.push((priority, url)),
            Err(error) => tracing::warn!(endpoint = %url, %error, "failed to validate a discovered endpoint"),
        }
    }
    if verified.is_empty() { Err("no endpoints found".to_owned()) } else { Ok(verified) }
}

fn trust_policy(ca_file: &Path, flag: &str) -> TrustPolicy {
    if ca_file.as_os_str().is_empty() { TrustPolicy::System } else { TrustPolicy::File(tls::File::new(flag, ca_file)) }
}

/// Rejects endpoints that resolve to the listener, which would relay in an endless loop.
///
/// One name must resolve. The others may belong to members that are down.
async fn reject_self_loop(listener: &TcpListener, member_urls: &[(u16, Url)]) -> Result<(), String> {
    let listen_address = listener.local_addr().map_err(|error| error.to_string())?;
    let lookups = member_urls.iter().map(|(_, url)| async move {
        match lookup::resolve(&url.host, url.port).await {
            Ok(addresses) => Ok((url, addresses)),
            Err(error) => Err(format!("failed to resolve endpoint host {}: {error}", url.host)),
        }
    });
    let answers = crate::proxy::prompt_answers(lookups).await;
    let is_any_resolved = answers.iter().any(Result::is_ok);

    for answer in answers.into_iter().filter(|answer| answer.is_ok() || !is_any_resolved) {
        let (url, addresses) = answer?;
        // A wildcard listener is bound to `[::]` even if it was given as `0.0.0.0`. It also serves loopback.
        let is_own = |ip: std::net::IpAddr| {
            ip == listen_address.ip()
                || (listen_address.ip().is_unspecified() && (ip.is_unspecified() || ip.is_loopback()))
        };
        if url.port == listen_address.port() && addresses.iter().any(|address| is_own(address.ip())) {
            return Err(format!("endpoint {url} should not resolve to the listen address ({listen_address})"));
        }
    }
    Ok(())
}

fn grpc_proxy(flags: &ProxyFlags) -> Result<(), String> {
    let MainRuntime { runtime, mut stop_signals } = MainRuntime::new().map_err(|failure| failure.text)?;
    start_log(if flags.debug { tracing::Level::DEBUG } else { tracing::Level::INFO })?;
    for (name, is_set) in [
        ("endpoints-auto-sync-interval", !flags.others.endpoints_auto_sync_interval.is_zero()),
        ("experimental-enable-grpc-logging", flags.others.experimental_enable_grpc_logging),
        ("enable-pprof", flags.others.enable_pprof),
    ] {
        if is_set {
            tracing::warn!(flag = name, "this flag has no effect on Conclave's proxy");
        }
    }

    let listeners = grpc_proxy_ports(flags)?;
    let limits = descriptors::proxy_limits();
    runtime.block_on(LocalSet::new().run_until(async {
        let tls = member_tls(flags)?;
        let default_scheme = if tls.is_some() { "https" } else { "http" };
        let member_urls = members(&flags.discover, default_scheme).await?;
        let pings = Some(flags.pings.dial_keepalive_time).filter(|interval| !interval.is_zero());
        let pings = pings.map(|interval| Pings {
            interval,
            timeout: flags.pings.dial_keepalive_timeout,
            when_idle: flags.pings.permit_without_stream,
        });
        // Without TLS flags, `https` endpoints are verified against the system's roots.
        let tls = match tls {
            None if member_urls.iter().any(|(_, url)| url.tls) => {
                Some(tls::Connector::new(&TlsFlags::default(), TrustPolicy::System, None, refuse_common_name)?)
            }
            configured => configured,
        };
        let endpoints = Endpoints::start(member_urls, ENDPOINT_COOLDOWN).await;
        let proxy = Proxy::new(Upstream::new(endpoints, tls, pings), options(flags));
        tokio::task::spawn_local(Rc::clone(&proxy).register());
        let clients = Rc::new(Clients::default());
        tokio::task::spawn_local(Rc::clone(&clients).close_stalled());

        let (stop, shutdown) = watch::channel(false);
        let mut servers = tokio::task::JoinSet::new();
        for (role, listener) in listeners {
            let proxy = Rc::clone(&proxy);
            let new_responder = move || responder(&proxy, role);
            servers.spawn_local(serve_on_this_thread(
                listener,
                settings(flags),
                Arc::clone(&limits),
                PortOwner::Proxy(Rc::clone(&clients)),
                shutdown.clone(),
                new_responder,
            ));
        }
        tracing::info!(address = flags.listen_addr, "started gRPC proxy");
        notify::ready();

        let signal = stop_signals.next().await;
        tracing::info!(signal, "stopping");
        stop.send_replace(true);
        proxy.stop();
        // A second signal ends the wait for open connections.
        tokio::select! {
            () = async { while servers.join_next().await.is_some() {} } => {}
            _ = stop_signals.next() => {}
        }
        Ok(())
    }))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PortRole {
    Client,
    /// Serves no gRPC, because this port can be configured without the check of client certificates.
    Metrics,
}

/// Binds the port for clients, and that for metrics if there is one.
fn grpc_proxy_ports(flags: &ProxyFlags) -> Result<Vec<(PortRole, Port)>, String> {
    let socket = ListenSocket::Tcp(listen(&flags.listen_addr)?);
    let clients = Port { socket, tls: client_tls(flags)?, tls_optional: false };
    if flags.metrics_addr.is_empty() {
        return Ok(vec![(PortRole::Client, clients)]);
    }

    let endpoint = Endpoint::parse(&flags.metrics_addr)?;
    if endpoint.tls() && clients.tls.is_none() {
        return Err("--metrics-addr uses TLS, which needs --cert-file and --key-file, or --auto-tls".to_owned());
    }
    let tls = if endpoint.tls() { clients.tls.clone() } else { None };
    let metrics =
        Port { socket: socket::bind(&endpoint, "metrics-addr", /* reuse_port */ false)?, tls, tls_optional: false };
    Ok(vec![(PortRole::Client, clients), (PortRole::Metrics, metrics)])
}

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>>>>;

/// Handles the requests of one connection.
fn responder(proxy: &Rc<Proxy>, role: PortRole) -> impl Fn(Request<Incoming>) -> ResponseFuture + Unpin + use<> {
    let proxy = Rc::clone(proxy);
    let highest_seen_revision = HighestRevision::default();
    move |request| {
        let is_call = role == PortRole::Client && for_grpc(&request);
        let (parts, body) = request.into_parts();
        // A gRPC-Web proxy may forward a page's headers with a call. A page itself can send gRPC's content type only to
        // its own origin, as after DNS rebinding, and never uses HTTP/2 without TLS.
        if !(is_call && conclave_api::is_grpc(&parts.headers))
            && let Err(refusal) = SitePolicy::default().check(&parts)
        {
            return Box::pin(std::future::ready(refusal.response().map(Body::full)));
        }
        let request = Request::from_parts(parts, body);

        let client: &SendWrapper<Rc<Client>> =
            request.extensions().get().expect("the port names each request's client");
        let account = client.new_account();
        let proxy = Rc::clone(&proxy);
        let seen = highest_seen_revision.clone();
        Box::pin(async move {
            let response = if is_call {
                proxy.call(request, seen, Rc::clone(&account)).await
            } else {
                proxy.page(request.method(), request.uri().path()).await
            };
            response.map(|body| account.meter(body))
        })
    }
}

fn options(flags: &ProxyFlags) -> Options {
    let registry = (!flags.resolver_prefix.is_empty()).then(|| (flags.resolver_prefix.clone(), flags.resolver_ttl));
    Options {
        namespace: flags.namespace.clone(),
        max_send_bytes: flags.max_send_bytes,
        max_receive_bytes: flags.max_recv_bytes,
        advertised: flags.advertise_client_url.clone(),
        registry,
        ordered: flags.experimental_serializable_ordering,
    }
}

fn settings(flags: &ProxyFlags) -> Settings {
    Settings {
        http2: flags.http2,
        max_concurrent_streams: match flags.max_concurrent_streams {
            0 => MAX_STREAMS,
            limit => limit.min(MAX_STREAMS),
        },
        min_ping_time: flags.pings.grpc_keepalive_min_time,
        keepalive_interval: Some(flags.pings.grpc_keepalive_interval).filter(|interval| !interval.is_zero()),
        keepalive_timeout: flags.pings.grpc_keepalive_timeout,
        header_timeout: HEADER_TIMEOUT,
        header_bytes: HEADER_BYTES,
        pending_resets: PENDING_RESETS,
        error_resets: ERROR_RESETS,
        accepts_raw_targets: false,
    }
}

/// Returns the TLS acceptor for clients, or `None` for plaintext.
fn client_tls(flags: &ProxyFlags) -> Result<Option<Arc<tls::Server>>, String> {
    let clients = &flags.clients;
    let mut tls = TlsFlags {
        cert_file: clients.cert_file.clone(),
        key_file: clients.key_file.clone(),
        trusted_ca_file: clients.trusted_ca_file.clone(),
        crl_file: clients.client_crl_file.clone(),
        cipher_suites: clients.listen_cipher_suites.clone(),
        versions: match (clients.tls_min_version.as_str(), clients.tls_max_version.as_str()) {
            ("TLS1.3", _) => TlsVersions::Only13,
            (_, "TLS1.2") => TlsVersions::Only12,
            _ => TlsVersions::Both,
        },
        ..TlsFlags::default()
    };

    if tls.is_empty() && clients.auto_tls {
        let host = Url::parse(&format!("https://{}", flags.listen_addr))?.host;
        let dir = clients.data_dir.join("fixtures").join("proxy");
        (tls.cert_file, tls.key_file) = tls::make_self_signed(&dir, vec![host], clients.self_signed_cert_validity)?;
    }
    if tls.is_empty() && tls.trusted_ca_file.as_os_str().is_empty() {
        return Ok(None);
    }
    let checks_source_address = false;
    Ok(Some(Arc::new(tls::Server::new("client", &tls, checks_source_address, CLIENT_HANDSHAKE_TIMEOUT)?)))
}

/// Returns the TLS configuration for members. With `None`, only `https` endpoints use TLS.
fn member_tls(flags: &ProxyFlags) -> Result<Option<tls::Connector>, String> {
    let member_flags = &flags.members;
    let has_cert = !member_flags.cert.as_os_str().is_empty() || !member_flags.key.as_os_str().is_empty();
    let cert = has_cert.then(|| tls::Pair {
        certificate: tls::File::new("--cert", &member_flags.cert),
        key: tls::File::new("--key", &member_flags.key),
    });
    if cert.is_none() && member_flags.cacert.as_os_str().is_empty() && !member_flags.insecure_skip_tls_verify {
        return Ok(None);
    }
    let policy = if member_flags.insecure_skip_tls_verify {
        TrustPolicy::Any
    } else {
        trust_policy(&member_flags.cacert, "--cacert")
    };

    Ok(Some(tls::Connector::new(&TlsFlags::default(), policy, cert, refuse_common_name)?))
}

fn refuse_common_name(certificate: &tls::File) -> Result<(), tls::TlsError> {
    let Some(name) = certificate.common_name()? else { return Ok(()) };
    Err(certificate
        .fail(format!("cert has non empty Common Name ({name}): every client of the proxy would be that user")))
}
