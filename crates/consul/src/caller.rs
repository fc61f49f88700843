//! Stands in for the agent that a Consul client expects on its own machine.
//!
//! In Consul, every machine is a *node* that runs an agent. Programs register with their local agent, which scopes their
//! service and check IDs and runs their checks. Conclave has no agents, so it derives the node from a request's source
//! address, and the leader runs the checks.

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
    /// The name of its node: `address`, unless [`Caller::identify`] finds an imported node there.
    pub(crate) node_name: String,
    /// The source IP address, or this member's advertised host for a caller on the same machine.
    pub(crate) address: String,
    scope: IdScope,
}

impl Caller {
    /// `source` is `None` on a Unix socket.
    pub(crate) fn new(source: Option<IpAddr>, options: &Options) -> Self {
        // A Unix socket, `::1` and `127.0.0.1` are all the same local caller.
        let source = match source {
            Some(source) if source != Ipv6Addr::LOCALHOST => source,
            _ => Ipv4Addr::LOCALHOST.into(),
        };
        let address = match &options.advertised_host {
            // Otherwise, programs on different members' machines would all be the node 127.0.0.1.
            Some(advertised) if source.is_loopback() => advertised.clone(),
            _ => source.to_string(),
        };
        Self { node_name: address.clone(), address, scope: options.id_scope }
    }

    /// Sets the node name. If a node was imported from a Consul agent at this address, the caller takes its name, so
    /// that a program that registers again replaces its imported instances. `catalog` is `None` if it is unavailable.
    pub(crate) fn identify(mut self, catalog: Option<&Catalog>) -> Self {
        // Discard the result of an earlier call, which may have used an older catalog.
        self.node_name.clone_from(&self.address);
        if self.scope == IdScope::Cluster {
            return self;
        }
        let Some(catalog) = catalog else { return self };
        if catalog.has_node_exact_case(&self.address) {
            // The caller already has registrations under its address, and would lose them under another name.
            return self;
        }

        if let Some(address) = Host::parse(&self.address) {
            // Only an agent's node has an ID. If several share the address, none is chosen.
            let mut nodes = catalog.nodes_at(&address);
            nodes.retain(|node| node.consul.as_ref().is_some_and(|fields| !fields.node_id.is_empty()));
            if let [only] = &nodes[..] {
                self.node_name = only.node.to_string();
            }
        }
        self
    }

    /// The node under which the registry stores this caller's instances. It is empty if all callers share their IDs.
    pub(crate) fn node(&self) -> &str {
        match self.scope {
            IdScope::Address => &self.node_name,
            IdScope::Cluster => "",
        }
    }

    /// Rewrites a check's `[SCHEME://]HOST[:PORT][/PATH]` so that `localhost` still means the caller's machine when the
    /// leader probes it. Returns the original host, or `None` if the target is unchanged.
    pub(crate) fn resolve_localhost(&self, target: &mut String, instance_host: &str) -> Option<String> {
        // In cluster scope, the source address may be a proxy's, so the instance's host stands for the machine.
        let machine = if self.scope == IdScope::Address { &self.address } else { instance_host };
        let machine_ip = machine.parse::<IpAddr>().ok();
        // The hosts to replace. If the machine's address is itself a loopback address, an explicit one stays as given.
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
    pub(crate) fn unknown_id_error(&self, kind: &str, id: &str) -> Error {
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
