//! Builds a client with kube's layers, over connections that may lead through a proxy.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use futures::TryFutureExt;
use hyper::{Uri, header::HeaderValue};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder, MaybeHttpsStream};
use hyper_timeout::TimeoutConnector;
use hyper_util::{
    client::legacy::{
        self,
        connect::{
            HttpConnector,
            proxy::{SocksV5, Tunnel},
        },
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use kube::{
    Client, Config,
    client::{Body, ConfigExt, middleware::AuthLayer, retry::RetryPolicy},
    config::Cluster,
};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tower::{BoxError, ServiceBuilder, ServiceExt, retry::RetryLayer, service_fn, util::BoxCloneSyncService};

use super::{
    Error,
    proxy::{Proxy, port_of},
    tls,
};

/// A connection fails once the other machine has acknowledged nothing for this long.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Idle connections close before a request times out, so that its retry cannot take another dead one.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Opens a stream to the API server, before its TLS handshake. The stream is encrypted if it leads to an HTTPS proxy.
type Dialer = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;

pub(super) fn client(config: &Config, cluster: &Cluster, proxy: Option<Proxy>) -> Result<Client, Error> {
    // This comes first, because it reports why an `exec` command fails.
    let authorization = config.auth_layer()?;
    let name = cluster.tls_server_name.clone().map(ServerName::try_from).transpose();
    let name = name.map_err(|error| Error::Kubeconfig(format!("the kubeconfig's tls-server-name: {error}")))?;
    let tls = Tls { config: tls::client_config(config, cluster)?, name };
    build(config, authorization, &tls, proxy)
}

/// Uses kube's TLS settings, which follow the rotation of the cluster's CA.
pub(super) fn in_cluster_client(config: &Config) -> Result<Client, Error> {
    build(config, config.auth_layer()?, &Tls { config: config.rustls_client_config()?, name: None }, None)
}

fn build(config: &Config, authorization: Option<AuthLayer>, tls: &Tls, proxy: Option<Proxy>) -> Result<Client, Error> {
    let mut connector = TimeoutConnector::new(tls.over(dialer(tcp_connector(config), proxy, tls)));
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);
    connector.set_reset_reader_on_write(config.reset_reader_on_write);
    let http: legacy::Client<_, Body> = legacy::Builder::new(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .build(connector);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .layer(RetryLayer::new(RetryPolicy::server_retry()))
        .option_layer(authorization)
        .layer(config.extra_headers_layer()?)
        .map_err(with_causes)
        .service(http);
    Ok(Client::new(service, &config.default_namespace))
}

/// hyper's own text is only "client error (Connect)".
fn with_causes(error: legacy::Error) -> BoxError {
    describe(&error).into()
}

fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

struct Tls {
    config: ClientConfig,
    /// The name that a certificate must have, in place of the URL's host.
    name: Option<ServerName<'static>>,
}

impl Tls {
    /// Adds a handshake to the connections for `https` URLs.
    fn over<C>(&self, connector: C) -> HttpsConnector<C> {
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(self.config.clone()).https_or_http();
        if let Some(name) = &self.name {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name.clone()));
        }
        builder.enable_http1().wrap_connector(connector)
    }
}

fn tcp_connector(config: &Config) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // A person's command sets no timeout, and outlasts a gap in the network.
    if config.read_timeout.is_some() {
        tcp.set_connect_timeout(Some(SILENCE_LIMIT));
        tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(Some(SILENCE_LIMIT));
    }
    tcp
}

fn dialer(tcp: HttpConnector, proxy: Option<Proxy>, tls: &Tls) -> Dialer {
    let Some(Proxy { url, is_socks, login }) = proxy else {
        return Dialer::new(tcp.map_response(MaybeHttpsStream::Http).map_err(BoxError::from));
    };

    let through_proxy = if is_socks {
        let mut socks = SocksV5::new(url.clone(), tcp);
        if let Some((user, password)) = login {
            socks = socks.with_auth(user, password);
        }
        Dialer::new(socks.map_response(MaybeHttpsStream::Http).map_err(BoxError::from))
    } else {
        // Like kubectl, verify an HTTPS proxy with the cluster's TLS settings.
        let mut tunnel = Tunnel::new(url.clone(), tls.over(tcp));
        if let Some((user, password)) = login {
            let header = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
            tunnel = tunnel.with_auth(HeaderValue::try_from(header).expect("base64 is valid in a header"));
        }
        Dialer::new(tunnel.map_err(BoxError::from))
    };

    Dialer::new(service_fn(move |server: Uri| {
        let url = url.clone();
        let name_proxy = move |error: BoxError| BoxError::from(format!("the proxy {url}: {}", describe(&*error)));
        through_proxy.clone().oneshot(with_port(server)).map_err(name_proxy)
    }))
}

/// Without a port, both kinds of proxy would be asked for 443, even for an `http` server.
fn with_port(server: Uri) -> Uri {
    format!("{}:{}", server.host().unwrap_or_default(), port_of(&server)).parse().unwrap_or(server)
}
