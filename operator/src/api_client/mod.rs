//! Makes the client of the Kubernetes API, from any kubeconfig and proxy settings with which kubectl works.
//!
//! kube's own client differs from kubectl in each of these steps:
//!
//! 1. `kubeconfig` merges the files and selects a context.
//! 2. `proxy` decides whether a proxy leads to the API server.
//! 3. `tls` loads the certificates, and `transport` builds the client.
//!
//! # Invariants
//!
//! - With a Pod's service account, the client ignores the proxy variables. Admission webhooks add them to every Pod,
//!   and often do not exempt the API server.
//! - A silent machine costs one timeout, and not one for each pooled connection.

mod kubeconfig;
mod proxy;
mod tls;
mod transport;

use std::{path::Path, time::Duration};

use kube::{Client, Config};

use self::proxy::Proxy;

/// Why there is no client.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Kubeconfig(String),
    /// Omits the URL, which may have a password.
    #[error("{setting} must be [SCHEME://][USER:PASSWORD@]HOST[:PORT], with the scheme http, https, socks5 or socks5h")]
    Proxy { setting: &'static str },
    #[error("the kubeconfig's {0}")]
    Tls(#[from] conclave_net::tls::TlsError),
    #[error(transparent)]
    Kube(#[from] kube::Error),
}

#[derive(Clone, Copy, Default)]
pub struct Options<'a> {
    /// Replaces `KUBECONFIG` and `~/.kube/config`.
    pub kubeconfig: Option<&'a Path>,
    /// Replaces the current context.
    pub context: Option<&'a str>,
    /// Bounds the wait for a response. With it, the client also drops connections to a silent machine within seconds.
    pub read_timeout: Option<Duration>,
}

/// Uses the kubeconfig. Without a usable one, it uses the Pod's service account, unless `options` name a file or context.
///
/// # Errors
/// Fails if neither is usable, naming the setting at fault. It does not contact the API server.
pub fn connect(options: Options<'_>) -> Result<Client, Error> {
    let with_timeout = |mut config: Config| {
        config.read_timeout = options.read_timeout;
        config.reset_reader_on_write = true;
        config
    };

    match kubeconfig::select(options) {
        Ok((config, cluster)) => {
            let proxy =
                Proxy::choose(&config.cluster_url, cluster.proxy_url.as_deref(), |name| std::env::var(name).ok())?;
            transport::client(&with_timeout(config), &cluster, proxy)
        }
        Err(error) if options.kubeconfig.is_some() || options.context.is_some() => Err(error),
        Err(error) => match Config::incluster() {
            Ok(config) => transport::in_cluster_client(&with_timeout(config)),
            Err(reason) if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() => {
                Err(Error::Kubeconfig(format!("{error}; and the Pod's service account is unusable: {reason}")))
            }
            Err(_) => Err(error),
        },
    }
}
