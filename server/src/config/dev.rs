//! The settings of `--dev`: one throwaway member that only this machine can reach.

use std::net::{TcpListener, UdpSocket};

use super::{
    Config,
    parse::{ProvidedValues, find},
};

/// The flags that could lead to the data or the members of a real cluster.
const REFUSED_FLAGS: &[&str] = &[
    "bootstrap-or-join",
    "config-file",
    "data-dir",
    "discovery-endpoints",
    "discovery-srv",
    "discovery-token",
    "force-new-cluster",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "join",
    "resume",
    "wal-dir",
];
const USUAL_CLIENT_URL: &str = "http://127.0.0.1:2379";
const USUAL_DNS_ADDRESS: &str = "127.0.0.1:8600";

/// Sets the flags that the command line leaves open.
pub(super) fn set_defaults(provided: &mut ProvidedValues) -> Result<(), String> {
    if let Some(flag) = REFUSED_FLAGS.iter().find(|flag| provided.is_set(flag)) {
        return Err(format!("--dev starts one member with temporary data, and cannot be combined with --{flag}"));
    }

    let client_urls = provided.get("listen-client-urls").unwrap_or(USUAL_CLIENT_URL).to_owned();
    // Members that run side by side must not compete for one DNS port, and Consul may have it too.
    let takes_usual_dns_port = client_urls == USUAL_CLIENT_URL
        && UdpSocket::bind(USUAL_DNS_ADDRESS).is_ok()
        && TcpListener::bind(USUAL_DNS_ADDRESS).is_ok();
    let defaults = [
        ("listen-client-urls", client_urls.as_str()),
        ("advertise-client-urls", client_urls.as_str()),
        ("listen-peer-urls", "http://127.0.0.1:0"),
        ("listen-dns", if takes_usual_dns_port { USUAL_DNS_ADDRESS } else { "127.0.0.1:0" }),
        ("bootstrap-delay", "0s"),
        ("unsafe-no-fsync", "true"),
        ("log-format", "console"),
        ("log-level", "warn"),
    ];
    for (name, value) in defaults {
        if !provided.is_set(name) {
            provided.set(find(name).expect("the flag is in the flag table"), value)?;
        }
    }
    Ok(())
}

pub(super) fn check_listeners(config: &Config) -> Result<(), String> {
    if config.listen_client.is_empty() || config.listen_peer.is_empty() {
        return Err("with --dev, --listen-client-urls and --listen-peer-urls must not be empty".to_owned());
    }
    match config.listen_urls().find(|url| !url.is_loopback()) {
        Some(url) => Err(format!("--dev listens only on loopback addresses such as 127.0.0.1, not on {:?}", url.host)),
        None => Ok(()),
    }
}
