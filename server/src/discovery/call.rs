//! Calls to the discovery cluster, in which the initial members of a new cluster find each other. A member makes only a few.
//!
//! [`Registry`] holds the `--discovery-*` flags. It is unrelated to the service registry.

use std::{io, net::SocketAddr, path::Path, sync::Arc};

use conclave_net::{
    dial, lookup,
    tls::{File, Pair, TlsFlags, TrustPolicy, client_config},
    unary,
};
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::config::{Registry, RegistryTls};

/// A client for the discovery cluster.
pub(super) struct Service<'a> {
    registry: &'a Registry,
    /// Set if any endpoint uses TLS.
    tls: Option<TlsConnector>,
}

/// A connection, with TLS on it or without.
trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

impl<'a> Service<'a> {
    /// # Errors
    /// Fails if a TLS file is unusable. The error names the flag and file.
    pub(super) fn new(registry: &'a Registry) -> Result<Self, String> {
        let mut addresses = registry.endpoints.iter().map(|endpoint| address(registry, endpoint));
        let needs_tls = addresses.any(|(secure, _)| secure);
        let tls = if needs_tls { Some(connector(&registry.tls)?) } else { None };
        Ok(Self { registry, tls })
    }

    async fn connect(&self, secure: bool, address: &str, found: Vec<SocketAddr>) -> io::Result<Box<dyn Wire>> {
        let stream = dial::connect_any(found).await?;
        let tls = match &self.tls {
            Some(tls) if secure => tls,
            _ => return Ok(Box::new(stream)),
        };

        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }
}

/// Whether an endpoint has TLS, and its host and port.
fn address<'a>(registry: &Registry, endpoint: &'a str) -> (bool, &'a str) {
    match endpoint.split_once("://") {
        Some((scheme, address)) => (scheme == "https", address),
        None => (registry.tls.by_default, endpoint),
    }
}

fn connector(flags: &RegistryTls) -> Result<TlsConnector, String> {
    let is_given = |path: &Path| !path.as_os_str().is_empty();
    let trust_policy = if flags.skip_verify {
        TrustPolicy::Any
    } else if is_given(&flags.trusted_ca_file) {
        TrustPolicy::File(File::new("--discovery-cacert", &flags.trusted_ca_file))
    } else {
        TrustPolicy::System
    };
    let cert = is_given(&flags.cert_file).then(|| Pair {
        certificate: File::new("--discovery-cert", &flags.cert_file),
        key: File::new("--discovery-key", &flags.key_file),
    });
    let mut config = client_config(&TlsFlags::default(), &trust_policy, cert.as_ref())?;
    // Go's gRPC servers require ALPN.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Tries each endpoint in turn until a call succeeds. `token` is the authentication token, or empty for none.
pub(super) async fn call<Reply: Message + Default + 'static>(
    service: &Service<'_>,
    token: &str,
    path: &str,
    request: &(impl Message + Clone + 'static),
) -> Result<Reply, String> {
    let registry = service.registry;
    let mut last_error = String::new();
    for endpoint in &registry.endpoints {
        let (secure, address) = address(registry, endpoint);
        let server = format!("{}://{address}", if secure { "https" } else { "http" });
        let connecting = match lookup::resolve_authority(address).await {
            Ok(found) => service.connect(secure, address, found),
            Err(error) => {
                last_error = format!("{endpoint}: {error}");
                continue;
            }
        };
        let response = unary::call(connecting, registry.dial_timeout, &server, token, path, request);
        match timeout(registry.request_timeout + registry.dial_timeout, response).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(reason)) => last_error = format!("{endpoint}: {reason}"),
            Err(_) => last_error = format!("{endpoint}: context deadline exceeded"),
        }
    }
    Err(last_error)
}
