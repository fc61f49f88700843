//! Settings for discovering the initial members when the command line does not list them.

use std::{path::PathBuf, time::Duration};

use super::Values;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    Srv(SrvDomain),
    Registry(Registry),
}

/// `--discovery-srv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvDomain {
    pub domain: String,
    /// A suffix appended to the service name after a dash.
    pub service: String,
}

/// `--discovery-endpoints` and its related flags: another cluster, in which the initial members register under `token`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    pub token: String,
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub user: String,
    pub password: String,
    pub tls: RegistryTls,
}

/// TLS settings for the discovery cluster. Empty paths are unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryTls {
    /// Use TLS for endpoints without a scheme.
    pub by_default: bool,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub trusted_ca_file: PathBuf,
    /// Skip verification of the server's certificate.
    pub skip_verify: bool,
}

impl RegistryTls {
    /// As in etcd's client, setting a certificate file enables TLS.
    fn check(values: &Values<'_>) -> Result<Self, String> {
        let [cert_file, key_file, trusted_ca_file] =
            ["discovery-cert", "discovery-key", "discovery-cacert"].map(|flag| PathBuf::from(values.text(flag)));
        let is_given = |file: &PathBuf| !file.as_os_str().is_empty();
        if is_given(&cert_file) != is_given(&key_file) {
            return Err(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}] (--discovery-key, --discovery-cert)",
                key_file.display(),
                cert_file.display()
            ));
        }
        let skip_verify = values.boolean("discovery-insecure-skip-tls-verify");
        let has_files = is_given(&cert_file) || is_given(&trusted_ca_file);
        let by_default = has_files || skip_verify || !values.boolean("discovery-insecure-transport");
        Ok(Self { by_default, cert_file, key_file, trusted_ca_file, skip_verify })
    }
}

/// Reads and validates the discovery flags. Returns `None` if they select no kind of discovery.
pub(super) fn check(values: &Values<'_>) -> Result<Option<Discovery>, String> {
    let domain = values.text("discovery-srv");
    let endpoints = values.text("discovery-endpoints");
    let token = values.text("discovery-token");
    let is_set = [!values.text("initial-cluster").is_empty(), !domain.is_empty(), !endpoints.is_empty()];
    if is_set.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                    \"discovery-endpoints\" or \"discovery-srv\""
            .to_owned());
    }
    if token.is_empty() != endpoints.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
    }

    if !domain.is_empty() {
        return Ok(Some(Discovery::Srv(SrvDomain { domain, service: values.text("discovery-srv-name") })));
    }
    if endpoints.is_empty() {
        return Ok(None);
    }

    let endpoints: Vec<_> = endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
    if endpoints.iter().any(String::is_empty) {
        return Err("--discovery-endpoints must not contain empty endpoints".to_owned());
    }

    // etcd's `user:password`.
    let user = values.text("discovery-user");
    let password = values.text("discovery-password");
    let (user, password) = match user.split_once(':') {
        Some((user, attached)) if password.is_empty() => (user.to_owned(), attached.to_owned()),
        _ => (user, password),
    };
    if !user.is_empty() && password.is_empty() {
        return Err("--discovery-user needs a password: set --discovery-password, or use user:password".to_owned());
    }
    Ok(Some(Discovery::Registry(Registry {
        token,
        endpoints,
        dial_timeout: values.duration("discovery-dial-timeout"),
        request_timeout: values.duration("discovery-request-timeout"),
        user,
        password,
        tls: RegistryTls::check(values)?,
    })))
}
