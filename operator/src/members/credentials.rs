//! TLS configuration for connections to members.

use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// The client identity and trusted CAs, in PEM format. Never printed.
#[derive(Clone)]
pub struct Credentials {
    pub trusted: String,
    pub certificate: String,
    pub key: String,
    /// The name to verify in member certificates. Connections use IP addresses, because DNS lags behind Pods.
    pub host: String,
}

impl Credentials {
    pub(super) fn config(&self) -> ClientTlsConfig {
        let config =
            ClientTlsConfig::new().domain_name(&self.host).ca_certificate(Certificate::from_pem(&self.trusted));
        config.identity(Identity::from_pem(&self.certificate, &self.key))
    }
}
