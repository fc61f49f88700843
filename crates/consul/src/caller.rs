//! Stands in for the agent that a Consul client expects on its own machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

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
        let source = source.filter(|source| *source != Ipv6Addr::LOCALHOST).unwrap_or(Ipv4Addr::LOCALHOST.into());
        // Otherwise, programs on different members' machines would all be the node 127.0.0.1.
        let advertised = options.advertised_host.clone().filter(|_| source.is_loopback());
        let address = advertised.unwrap_or_else(|| source.to_string());
        Self { host: address.clone(), address, scope: options.id_scope }
    }

    /// Takes the name of the node that a Consul agent had at this address, so that a program replaces its imported instances.
    /// Only an agent's node has an ID. A caller that already has instances under its address keeps them.
    pub(crate) fn identify(mut self, catalog: Option<&Catalog>) -> Self {
        self.host.clone_from(&self.address);
        let catalog = catalog.filter(|catalog| self.scope == IdScope::Address && !catalog.has_node(&self.address));
        if let Some((catalog, address)) = catalog.zip(Host::parse(&self.address)) {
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
        let address = machine.parse::<IpAddr>().ok();
        let aliases: &[&str] = match address {
            Some(address) if address.is_loopback() => &["localhost", "0.0.0.0", ""],
            _ => &["localhost", "0.0.0.0", "", "127.0.0.1", "[::1]"],
        };
        let start = target.find("://").map_or(0, |scheme| scheme + "://".len());
        let authority = target[start..].split(['/', '?', '#']).next().unwrap_or_default();
        let credentials = authority.rfind('@').map_or(0, |at| at + 1);
        let start = start + credentials;
        let authority = &authority[credentials..];
        let host = authority.rsplit_once(':').filter(|_| !authority.ends_with(']')).map_or(authority, |(host, _)| host);
        if !authority.is_empty() && aliases.iter().any(|alias| alias.eq_ignore_ascii_case(host)) {
            let machine = if matches!(address, Some(IpAddr::V6(_))) { &format!("[{machine}]") } else { machine };
            let replaced = host.to_owned();
            target.replace_range(start..start + replaced.len(), machine);
            return Some(replaced).filter(|replaced| replaced != machine);
        }
        None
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
