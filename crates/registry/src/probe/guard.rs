//! Decides which addresses a probe may connect to.
//!
//! Any client that may register a check can make a member open connections, so the administrator lists the allowed
//! networks in `--health-checks-targets`. A probe is checked at two points:
//!
//! - [`Guard::admit`] runs when a check is registered, and before a member starts probing it. It resolves no names.
//! - [`Guard::permit`] runs before every connection, on the resolved address.
//!
//! A check that a client defines directly under `conclave/checks/` passes only through `permit`.

use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use conclave_net::{network::Network, url::Url};
use conclave_state::{members, mvcc::ReadView};

use super::{InvalidTargets, Probe, ProbeOptions, error::GuardError};
use crate::{Host, Options};

/// An entry of `--health-checks-targets`: a network, optionally restricted to one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Targets {
    network: Network,
    port: Option<u16>,
}

impl FromStr for Targets {
    type Err = InvalidTargets;

    fn from_str(text: &str) -> Result<Self, InvalidTargets> {
        // Only a colon after the slash starts a port. Earlier ones belong to an IPv6 address.
        let parse = || match text.rsplit_once(':').filter(|(network, _)| network.contains('/')) {
            Some((network, port)) => Some(Self { network: network.parse().ok()?, port: Some(port.parse().ok()?) }),
            None => Some(Self { network: text.parse().ok()?, port: None }),
        };
        parse().ok_or_else(|| InvalidTargets(text.to_owned()))
    }
}

impl Targets {
    #[must_use]
    pub fn allow(&self, address: SocketAddr) -> bool {
        self.network.contains(address.ip()) && self.port.is_none_or(|port| port == address.port())
    }
}

/// The rules for the destination of a probe.
pub struct Guard<'a> {
    pub(super) options: &'a Options,
    /// Whether loopback and link-local addresses need an entry of their own, and unspecified and multicast addresses
    /// are refused.
    strict: bool,
    /// The members' hosts and ports. They are not paired: every one of these ports is forbidden on every one of these
    /// hosts, and on loopback. Both lists are empty unless `strict` is set.
    cluster_hosts: Vec<Host>,
    cluster_ports: Vec<u16>,
}

impl<'a> Guard<'a> {
    /// Allows exactly the listed targets. Checks under `conclave/checks/` were released with this rule.
    #[must_use]
    pub(crate) fn listed(options: &'a Options) -> Self {
        Self { options, strict: false, cluster_hosts: Vec::new(), cluster_ports: Vec::new() }
    }

    /// Also protects the member's machine and the cluster's own ports.
    pub(crate) fn strict(options: &'a Options, view: &ReadView) -> Self {
        let members = members::all(&view.view);
        Self::for_cluster(options, members.iter().flat_map(|member| member.peer_urls.iter().chain(&member.client_urls)))
    }

    /// Like [`Self::strict`], given the peer and client URLs of all members.
    pub(crate) fn for_cluster(options: &'a Options, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let mut guard = Self { strict: true, cluster_ports: options.own_ports.clone(), ..Self::listed(options) };
        for url in urls.into_iter().filter_map(|url| Url::parse(url.as_ref()).ok()) {
            guard.cluster_hosts.extend(Host::parse(&url.host));
            guard.cluster_ports.push(url.port);
        }
        guard
    }

    /// Rejects a probe that can be seen to be forbidden without resolving a name.
    pub(crate) fn admit(&self, probe: &Probe, ProbeOptions { method, .. }: &ProbeOptions) -> Result<(), GuardError> {
        if self.options.targets.is_empty() {
            return Err(GuardError::Disabled);
        }
        if !method.is_empty() && !self.options.methods.iter().any(|allowed| **allowed == **method) {
            return Err(GuardError::Method(method.clone()));
        }
        match Host::parse_with_port(&probe.address()?) {
            Some((Host::Ip(ip), port)) => self.check(SocketAddr::new(ip, port)),
            _ => Ok(()),
        }
    }

    /// Applies the rules that need no name resolution.
    fn check(&self, address: SocketAddr) -> Result<(), GuardError> {
        let ip = address.ip().to_canonical();
        let narrowest =
            self.options.targets.iter().filter(|entry| entry.allow(address)).map(|entry| entry.network.bits()).max();
        let Some(bits) = narrowest else { return Err(GuardError::NotListed(address)) };

        if self.strict && (ip.is_unspecified() || ip.is_multicast()) {
            return Err(GuardError::NotUnicast(address));
        }
        // A wider entry, such as 0.0.0.0/0, does not allow a local range that it happens to contain.
        if self.strict && bits < local_range_bits(ip) {
            return Err(GuardError::LocalAddress(address));
        }
        if self.cluster_ports.contains(&address.port())
            && (ip.is_loopback() || self.cluster_hosts.contains(&Host::Ip(ip)))
        {
            return Err(GuardError::ClusterPort(address));
        }
        Ok(())
    }

    /// Checks the address that a probe is about to connect to.
    pub(super) async fn permit(&self, address: SocketAddr) -> Result<(), GuardError> {
        self.check(address)?;
        if !self.cluster_ports.contains(&address.port()) {
            return Ok(());
        }

        // `check` knows only the members that advertise an IP address, so resolve the names of the others. A name that
        // fails to resolve forbids nothing.
        for host in &self.cluster_hosts {
            if let Host::Name(name) = host
                && let Ok(found) = conclave_net::lookup::resolve(name, address.port()).await
                && found.iter().any(|own| own.ip().to_canonical() == address.ip().to_canonical())
            {
                return Err(GuardError::ClusterPort(address));
            }
        }
        Ok(())
    }
}

/// The prefix length of the loopback or link-local range that contains `ip`, or 0 for any other address.
fn local_range_bits(ip: IpAddr) -> u32 {
    match ip {
        IpAddr::V4(ip) if ip.is_loopback() => 8,
        IpAddr::V4(ip) if ip.is_link_local() => 16,
        IpAddr::V6(ip) if ip.is_loopback() => 128,
        IpAddr::V6(ip) if ip.is_unicast_link_local() => 10,
        _ => 0,
    }
}
