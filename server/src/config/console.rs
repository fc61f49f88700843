//! Decides whether a member serves the web console (`--console`), and whether it shares its status with the consoles of
//! the other members.

use conclave_net::url::Endpoint;

use super::Config;

/// What the web console allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsoleMode {
    On,
    ReadOnly,
    #[default]
    Off,
}

impl ConsoleMode {
    /// Without the flag, the console follows the JSON gateway, so that it opens no HTTP access to data where there was none.
    pub(super) fn parse(flag: &str, gateway: bool) -> Self {
        match (flag, gateway) {
            ("on", _) | ("", true) => Self::On,
            ("read-only", _) => Self::ReadOnly,
            _ => Self::Off,
        }
    }
}

impl Config {
    /// Returns whether the peer port serves `/members/status`, which another member's console reads.
    ///
    /// That page contains metrics and needs no login, so it must not expose them to more hosts. Every peer listener
    /// must meet one of two conditions:
    ///
    /// - It requires a client certificate.
    /// - Each host that can reach it can already read `/metrics` on another listener, without a certificate.
    pub(crate) fn shares_status(&self) -> bool {
        let http_listeners =
            if self.listen_client_http.is_empty() { &self.listen_client } else { &self.listen_client_http };
        let needs_certificate = self.tls.client.requires_client_cert() && !self.tls.client.client_cert_optional;
        let may_share = |peer: &Endpoint| {
            let mut open_metrics =
                http_listeners.iter().chain(&self.listen_metrics).filter(|url| !(url.tls() && needs_certificate));
            let authenticates_peers = peer.tls() && self.tls.peer.requires_client_cert();
            authenticates_peers || open_metrics.any(|metrics| is_as_reachable(metrics, peer))
        };
        self.http.console != ConsoleMode::Off && self.listen_peer.iter().all(may_share)
    }
}

/// Returns whether every host that reaches the address of `peer` also reaches that of `metrics`.
fn is_as_reachable(metrics: &Endpoint, peer: &Endpoint) -> bool {
    metrics.network().is_some_and(|url| {
        peer.is_loopback() || matches!(url.host.as_str(), "0.0.0.0" | "::") || url.host == peer.server_name()
    })
}

#[cfg(test)]
mod tests {
    use crate::config::{Invocation, read};

    #[test]
    fn status_is_shared_only_with_peers_and_readers_of_metrics() {
        let plain_peers = "--listen-peer-urls=http://10.0.0.1:2";
        let verified_peers =
            "--listen-peer-urls=https://10.0.0.1:2 --peer-cert-file=a --peer-key-file=b --peer-trusted-ca-file=c";
        let verified_clients = "--listen-client-urls=https://10.0.0.1:1 --cert-file=a --key-file=b --trusted-ca-file=c";
        for (peers, others, expected) in [
            ("", "", true),
            ("", "--console=off", false),
            (plain_peers, "", false),
            (plain_peers, "--listen-client-urls=http://10.0.0.1:1", true),
            (plain_peers, "--listen-metrics-urls=http://0.0.0.0:3", true),
            (plain_peers, verified_clients, false),
            (verified_peers, verified_clients, true),
        ] {
            let flags = format!("--advertise-client-urls=http://a:1 {peers} {others}");
            match read(flags.split_whitespace().map(str::to_owned), std::iter::empty()) {
                Ok(Invocation::Serve(config)) => assert_eq!(config.shares_status(), expected, "{flags}"),
                other => panic!("{flags}: {other:?}"),
            }
        }
    }
}
