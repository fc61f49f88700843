//! Stands in for the agent that a Consul client expects on its own machine.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
};

use conclave_registry::{Catalog, Host};
use http::StatusCode;

use crate::{Options, reply::Error};

/// The scope in which service and check IDs are unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdScope {
    /// Each source address has its own IDs, as each Consul agent does.
    Address,
    /// All callers share IDs. Source addresses may be those of a proxy.
    Cluster,
}

/// The machine that sent a request.
pub(crate) struct Caller {
    /// The name of its node.
    pub(crate) host: String,
    pub(crate) address: String,
    scope: IdScope,
}

impl Caller {
    /// `source` is `None` on a Unix socket.
    pub(crate) fn new(source: Option<IpAddr>, options: &Options) -> Self {
        let source = match source {
            Some(source) if source != Ipv6Addr::LOCALHOST => source,
            _ => Ipv4Addr::LOCALHOST.into(),
        };
        let address = match &options.advertised_host {
            // Otherwise, programs on different members' machines would all be the node 127.0.0.1.
            Some(advertised) if source.is_loopback() => advertised.clone(),
            _ => source.to_string(),
        };
        Self { host: address.clone(), address, scope: options.id_scope }
    }

    /// Takes the name of the node that a Consul agent had at this address, so that a program replaces its imported instances.
    /// Only an agent's node has an ID. A caller that already has instances under its address keeps them.
    pub(crate) fn identify(mut self, catalog: Option<&Catalog>) -> Self {
        self.host.clone_from(&self.address);
        if self.scope == IdScope::Address
            && let Some(catalog) = catalog
            && !catalog.has_node(&self.address)
            && let Some(address) = Host::parse(&self.address)
        {
            let mut nodes = catalog.nodes_at(&address);
            nodes.retain(|node| node.consul.as_ref().is_some_and(|fields| !fields.node_id.is_empty()));
            if let [only] = &nodes[..] {
                self.host = only.node.to_string();
            }
        }
        self
    }

    /// The registry's node for this caller's instances.
    pub(crate) fn node(&self) -> &str {
        match self.scope {
            IdScope::Address => &self.host,
            IdScope::Cluster => "",
        }
    }

    /// Rewrites a check's `[SCHEME://]HOST[:PORT][/PATH]` so that `localhost` still means the caller's machine when the
    /// leader probes it. Returns the host that it replaced.
    pub(crate) fn resolve_localhost(&self, target: &mut String, instance_host: &str) -> Option<String> {
        let machine = if self.scope == IdScope::Address { &self.address } else { instance_host };
        let machine_ip = machine.parse::<IpAddr>().ok();
        let local_names: &[&str] = match machine_ip {
            Some(ip) if ip.is_loopback() => &["localhost", "0.0.0.0", ""],
            _ => &["localhost", "0.0.0.0", "", "127.0.0.1", "[::1]"],
        };

        let range = host_range(target)?;
        let host = target[range.clone()].to_owned();
        if !local_names.iter().any(|name| name.eq_ignore_ascii_case(&host)) {
            return None;
        }

        let replacement = if matches!(machine_ip, Some(IpAddr::V6(_))) { &format!("[{machine}]") } else { machine };
        target.replace_range(range, replacement);
        (host != replacement).then_some(host)
    }

    /// The error for a `kind` of ID, `service` or `check`, that this caller has not registered.
    pub(crate) fn unknown(&self, kind: &str, id: &str) -> Error {
        let scope = match self.scope {
            IdScope::Address => {
                format!(" It must be registered from the address {} (see --consul-id-scope).", self.address)
            }
            IdScope::Cluster => String::new(),
        };
        Error::new(
            StatusCode::NOT_FOUND,
            format!("Unknown {kind} ID {id:?}. Ensure that the {kind} ID is passed, not the {kind} name.{scope}"),
        )
    }
}

/// Locates the host in a check's target. The range is empty for `:PORT`, and absent if there is no port either.
fn host_range(target: &str) -> Option<Range<usize>> {
    let scheme_bytes = target.find("://").map_or(0, |scheme| scheme + "://".len());
    let authority = target[scheme_bytes..].split(['/', '?', '#']).next().unwrap_or_default();
    let credential_bytes = authority.rfind('@').map_or(0, |at| at + 1);
    let host_and_port = &authority[credential_bytes..];
    if host_and_port.is_empty() {
        return None;
    }

    // An IPv6 address in brackets has colons too.
    let host_bytes = match host_and_port.rfind(':') {
        Some(colon) if !host_and_port.ends_with(']') => colon,
        _ => host_and_port.len(),
    };
    let start = scheme_bytes + credential_bytes;
    Some(start..start + host_bytes)
}
