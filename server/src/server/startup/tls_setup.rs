//! Builds the TLS configuration for listeners and peer connections from the flags.

use std::{path::PathBuf, sync::Arc};

use conclave_net::{
    tls::{self, Certificates, Dialer, Server},
    url::Endpoint,
};
use conclave_node::datadir::CERTIFICATES;

use crate::{
    config::{Config, TlsConfig},
    server::front_ends,
};

/// The listeners' TLS acceptors and the peer dialer.
pub(crate) struct TlsSetup {
    pub(crate) client: Option<Arc<Server>>,
    pub(crate) peer: Option<Arc<Server>>,
    pub(crate) metrics: Option<Arc<Server>>,
    /// Set if ZooKeeper clients have their own certificates.
    pub(crate) zookeeper: Option<Arc<Server>>,
    pub(crate) dialer: Arc<Dialer>,
}

impl TlsSetup {
    /// Returns the certificates for inspection at run time.
    pub(crate) fn certificates(&self) -> Arc<Certificates> {
        let servers =
            [&self.client, &self.peer, &self.metrics, &self.zookeeper].into_iter().flatten().cloned().collect();
        Arc::new(Certificates { servers, dialer: Arc::clone(&self.dialer) })
    }

    /// Like [`Self::load`], but first generates the self-signed certificates.
    pub(crate) fn generate(config: &mut Config) -> Result<Self, String> {
        make_certificates(config)?;
        Self::load(config)
    }

    /// Reads all files named by the flags. Self-signed certificates must already be generated.
    pub(crate) fn load(config: &Config) -> Result<Self, String> {
        let TlsConfig { client, peer, zookeeper, .. } = &config.tls;
        // A listener gets an acceptor only if one of its URLs uses TLS. With `checks_source_address`, a client
        // certificate that names hosts is accepted only from those hosts.
        let server = |uses_tls: bool, listener, flags, checks_source_address| {
            uses_tls
                .then(|| Server::new(listener, flags, checks_source_address, config.limits.handshake).map(Arc::new))
                .transpose()
        };

        // Without their own certificates, ZooKeeper's ports use those of the client port.
        let zookeeper_urls: &[Endpoint] = if zookeeper.is_none() { &config.zookeeper.listen } else { &[] };
        let mut client_urls = config
            .listen_client
            .iter()
            .chain(&config.listen_client_http)
            .chain(front_ends::urls(config))
            .chain(zookeeper_urls);
        let peers_use_tls = config.listen_peer.iter().any(Endpoint::tls);

        Ok(Self {
            client: server(client_urls.any(Endpoint::tls), "client", client, false)?,
            peer: server(peers_use_tls, "peer", peer, !peer.skip_client_san_verification)?,
            metrics: server(config.listen_metrics.iter().any(Endpoint::tls), "metrics", client, true)?,
            zookeeper: match zookeeper {
                Some(flags) => server(config.zookeeper.listen.iter().any(Endpoint::tls), "zookeeper", flags, false)?,
                None => None,
            },
            dialer: Arc::new(Dialer::new(peer, config.gates.local_address)?),
        })
    }
}

/// Generates the requested self-signed certificates in the data directory, which must already be verified as this
/// member's.
fn make_certificates(config: &mut Config) -> Result<(), String> {
    let dir = config.data_dir.join(CERTIFICATES);
    let for_clients = config
        .listen_client
        .iter()
        .chain(&config.listen_client_http)
        .chain(front_ends::urls(config))
        .chain(&config.zookeeper.listen)
        .chain(&config.listen_metrics);
    let client_hosts = for_clients.map(Endpoint::server_name).collect();
    let peer_hosts = config.listen_peer.iter().map(Endpoint::server_name).collect();

    let TlsConfig { client: client_flags, peer: peer_flags, .. } = &mut config.tls;
    for (flags, dir, hosts) in
        [(client_flags, dir.join("client"), client_hosts), (peer_flags, dir.join("peer"), peer_hosts)]
    {
        if flags.auto {
            let created: (PathBuf, PathBuf) = tls::make_self_signed(&dir, hosts, flags.self_signed_years)?;
            (flags.cert_file, flags.key_file) = created;
        }
    }
    Ok(())
}
