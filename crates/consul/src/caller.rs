//! Finds the *node*, Consul's term for a machine, that a request comes from. The node scopes service and check IDs.
//!
//! An agent names its node in a header. For a program that calls a member directly, the node follows from the source
//! address. Neither grants a right: `catalog/register` and `session/create` let a caller name any node too.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Range,
    time::Duration,
};

use conclave_net::lookup;
use conclave_registry::{Catalog, Host};
use http::{HeaderMap, StatusCode};
use percent_encoding::percent_decode;
use tokio::{sync::OnceCell, time::timeout};

use crate::{Options, for_agents::NODE_HEADER, reply::Error};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// What a request shows about its machine.
pub(crate) struct Source<'a> {
    ip: Option<IpAddr>,
    node: Option<String>,
    /// For a caller on this member's machine, the addresses of the advertised host.
    aliases: &'a [IpAddr],
}

/// The addresses of this member's advertised host, looked up once.
#[derive(Default)]
pub(crate) struct OwnAddresses(OnceCell<Vec<IpAddr>>);

impl OwnAddresses {
    /// `ip` is `None` on a Unix socket.
    pub(crate) async fn source(&self, ip: Option<IpAddr>, headers: &HeaderMap, options: &Options) -> Source<'_> {
        let node = headers.get(NODE_HEADER).filter(|name| !name.is_empty());
        let node = node.map(|name| percent_decode(name.as_bytes()).decode_utf8_lossy().into_owned());
        let Some(host) = options.advertised_host.as_deref().filter(|_| ip.is_none_or(|ip| ip.is_loopback())) else {
            return Source { ip, node, aliases: &[] };
        };

        let look_up = || async move {
            let found = timeout(LOOKUP_TIMEOUT, lookup::resolve(host, 0)).await.ok().and_then(Result::ok);
            found.into_iter().flatten().map(|address| address.ip()).collect::<Vec<_>>()
        };
        Source { ip, node, aliases: Box::pin(self.0.get_or_init(look_up)).await.as_slice() }
    }
}

impl Source<'_> {
    pub(crate) fn caller(&self, options: &Options) -> Caller {
        let caller = Caller { aliases: self.aliases.to_vec(), ..Caller::new(self.ip, options) };
        match &self.node {
            Some(name) => Caller { node_name: name.clone(), is_named: true, scope: IdScope::Address, ..caller },
            None => caller,
        }
    }
}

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
    /// The name of its node: `address`, unless the request or [`Caller::identify`] gives another.
    pub(crate) node_name: String,
    /// The source IP address, or this member's advertised host for a caller on the same machine.
    pub(crate) address: String,
    /// Whether the request named its node. `address` is then that of the node, once it has a record.
    pub(crate) is_named: bool,
    aliases: Vec<IpAddr>,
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
        Self { node_name: address.clone(), address, is_named: false, aliases: Vec::new(), scope: options.id_scope }
    }

    /// Looks up the caller's node. `catalog` is `None` if it is unavailable.
    pub(crate) fn identify(mut self, catalog: Option<&Catalog>) -> Self {
        if !self.is_named {
            let found =
                catalog.filter(|_| self.scope == IdScope::Address).and_then(|catalog| self.node_at_address(catalog));
            self.node_name = found.unwrap_or_else(|| self.address.clone());
        } else if let Some(record) = catalog.and_then(|catalog| catalog.node_record(&self.node_name)) {
            self.node_name = record.node.to_string();
            self.address = record.host.to_string();
        }
        self
    }

    /// Returns the name of the node that `consul register` or an import has put at the caller's address.
    fn node_at_address(&self, catalog: &Catalog) -> Option<String> {
        let has_presence = || catalog.node_record(&self.address).is_some_and(|node| node.presence().is_some());
        if catalog.has_node_exact_case(&self.address) && !has_presence() {
            // The caller already has registrations under its address, and would lose them under another name.
            return None;
        }

        let mut hosts: Vec<_> = Host::parse(&self.address).into_iter().collect();
        hosts.extend(self.aliases.iter().copied().map(Host::Ip));
        hosts.dedup();
        let mut nodes: Vec<_> = hosts.iter().flat_map(|host| catalog.nodes_at(host)).collect();

        // Addresses are reused. A running machine comes before a dead one, and then the later before the earlier.
        let ranked =
            nodes.iter().filter_map(|node| Some(((node.presence()?.status.is_healthy(), node.create_revision), node)));
        if let Some((_, node)) = ranked.max_by_key(|(rank, _)| *rank) {
            // An agent removes from its node what it has not registered itself.
            return (!node.has_agent()).then(|| node.node.to_string());
        }

        // Only a machine's node has an ID, unlike that of an external service. Of several, none is chosen.
        nodes.retain(|node| node.consul.as_ref().is_some_and(|fields| !fields.node_id.is_empty()));
        match &nodes[..] {
            [only] => Some(only.node.to_string()),
            _ => None,
        }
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
            IdScope::Address if !self.is_named => {
                format!(" It must be registered from the address {} (see --consul-id-scope).", self.address)
            }
            _ => String::new(),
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
