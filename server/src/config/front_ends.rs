//! The settings of the registry's DNS, Prometheus and Consul front ends.

use std::{net::IpAddr, time::Duration};

use conclave_consul::IdScope;
use conclave_net::url::{Endpoint, Url};

use super::Values;

const MAX_DNS_TTL_SECONDS: u32 = 86_400;

#[derive(Clone, Debug)]
pub struct FrontEndConfig {
    /// Hosts and ports. The scheme has no meaning.
    pub listen_dns: Vec<Url>,
    pub dns: conclave_dns::Options,
    pub listen_consul: Vec<Endpoint>,
    pub consul: conclave_consul::Options,
    /// How long a failed node stays in the catalog. Zero means for ever.
    pub reconnect_timeout: Duration,
    pub http_sd: bool,
}

/// Validates the front ends' flags and builds their settings.
pub(super) fn check(values: &Values<'_>, advertise_peer: &[Endpoint]) -> Result<FrontEndConfig, String> {
    let datacenter = values.text("datacenter").to_ascii_lowercase();
    // The datacenter is an optional label in DNS names, where `service` and `addr` already have a meaning.
    if !conclave_dns::is_label(&datacenter) || ["service", "addr"].contains(&&*datacenter) {
        return Err(format!("--datacenter: {datacenter:?} must be one DNS label other than \"service\" and \"addr\""));
    }

    let listen_consul = values.endpoints("listen-consul-urls")?;
    listen_consul.iter().filter_map(Endpoint::network).try_for_each(Url::check_bindable)?;
    let is_reachable = |url: &&Url| !url.is_loopback() && !url.host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let consul = conclave_consul::Options {
        // Set at the start, when port 0 has been replaced.
        dns_port: None,
        datacenter: datacenter.clone(),
        id_scope: if values.text("consul-id-scope") == "cluster" { IdScope::Cluster } else { IdScope::Address },
        advertised_host: advertise_peer
            .iter()
            .filter_map(Endpoint::network)
            .find(is_reachable)
            .map(|url| url.host.clone()),
    };

    Ok(FrontEndConfig {
        listen_dns: list(values, "listen-dns", listen_address)?,
        reconnect_timeout: values.duration("consul-reconnect-timeout"),
        dns: dns(values, datacenter)?,
        listen_consul,
        consul,
        http_sd: values.boolean("enable-http-sd"),
    })
}

fn dns(values: &Values<'_>, datacenter: String) -> Result<conclave_dns::Options, String> {
    let ttl = values.duration("dns-ttl");
    let ttl_seconds =
        u32::try_from(ttl.as_secs()).ok().filter(|seconds| *seconds <= MAX_DNS_TTL_SECONDS && ttl.subsec_nanos() == 0);
    let allowed = list(values, "dns-allow", str::parse)?;
    if allowed.is_empty() {
        return Err("--dns-allow must list at least one network; 0.0.0.0/0,::/0 allows all".to_owned());
    }
    let max_udp_bytes =
        u16::try_from(values.size("dns-max-udp-bytes")?).ok().filter(|bytes| (512..=65_000).contains(bytes));

    Ok(conclave_dns::Options {
        max_udp_bytes: max_udp_bytes.ok_or("--dns-max-udp-bytes must be from 512 to 65000")?,
        resolves_hosts: values.boolean("dns-resolve-hosts"),
        domain: values.text("dns-domain").parse().map_err(|reason| format!("--dns-domain: {reason}"))?,
        datacenter,
        ttl_seconds: ttl_seconds.ok_or("--dns-ttl must be a whole number of seconds from 0s to 24h")?,
        // 0 means no limit.
        max_addresses: Some(values.size("dns-max-answers")?).filter(|max| *max > 0).unwrap_or(usize::MAX),
        allowed,
    })
}

fn list<T, E: std::fmt::Display>(
    values: &Values<'_>,
    flag: &str,
    parse: fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, String> {
    let text = values.text(flag);
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse(item).map_err(|reason| format!("--{flag}: {reason}"))).collect()
}

fn listen_address(text: &str) -> Result<Url, String> {
    let url =
        Url::parse(&format!("http://{text}")).ok().filter(|url| url.host.is_empty() || url.check_bindable().is_ok());
    url.ok_or_else(|| format!("{text:?} is not an IP address and a port, such as 127.0.0.1:8600"))
}
