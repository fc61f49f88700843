//! Presents the cluster's voters as a service, as Consul presents its servers. Nothing is stored for it.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use conclave_net::url::Url;
use conclave_node::handle::Handle;
use conclave_state::members;
use conclave_wire::conclave::v1 as pb;

use crate::{Catalog, Check, Host, Instance, NODES, Service, liveness, model::Pairs};

pub const MEMBERS_SERVICE: &str = "consul";
/// How often [`Catalog::members`] is brought up to date.
pub const MEMBERS_INTERVAL: Duration = Duration::from_millis(500);

/// A voter as this member sees it.
#[derive(Hash)]
pub struct Voter {
    pub name: String,
    /// The name of the voter's Consul node. This is `host`, so that programs which register from the same machine share
    /// the node. If several voters have the same host, each uses its `name` instead.
    pub node: String,
    /// The host and port of its first peer URL.
    pub host: String,
    pub port: u16,
    pub is_connected: bool,
}

impl Voter {
    /// The voters that have started and have a network address, sorted by name.
    #[must_use]
    pub fn all(handle: &Handle) -> Vec<Self> {
        let started = members::all(&handle.read_view().view);
        let started = started.iter().filter(|member| !member.learner && !member.name.is_empty());
        let voters = started.filter_map(|member| {
            let url = member.peer_urls.iter().find_map(|url| Url::parse(url).ok())?;
            let is_local = ["localhost", "0.0.0.0"].contains(&url.host.as_str());
            Some(Self {
                name: member.name.clone(),
                node: member.name.clone(),
                host: if is_local { "127.0.0.1".to_owned() } else { url.host },
                port: url.port,
                is_connected: member.id == handle.status().member || handle.connected_for(member.id).is_some(),
            })
        });
        let mut voters: Vec<_> = voters.collect();
        voters.sort_by(|a, b| a.name.cmp(&b.name));

        let hosts: Vec<_> = voters.iter().map(|voter| voter.host.clone()).collect();
        for voter in &mut voters {
            if hosts.iter().filter(|host| **host == voter.host).count() == 1 {
                voter.node.clone_from(&voter.host);
            }
        }
        voters
    }

    /// The metadata of the node with the voter's name, or else of the only agent that is running at its address.
    fn node_meta(&self, catalog: &Catalog) -> Pairs {
        let at_address = || {
            let mut nodes = catalog.nodes_at(&Host::parse(&self.host)?);
            nodes.retain(|node| node.liveness().is_some_and(|check| check.status.is_healthy()));
            if nodes.len() == 1 { nodes.pop() } else { None }
        };
        catalog.node_record(&self.node).or_else(at_address).map(|node| node.meta.clone()).unwrap_or_default()
    }

    /// The voter as an instance, on a node whose check imitates Consul's `serfHealth`.
    fn instance(&self, node_meta: Pairs) -> Option<Arc<Instance>> {
        let node = &self.node;
        let on_node = |service: &str, id: &str| {
            let given = pb::ServiceInstance {
                service: service.to_owned(),
                id: id.to_owned(),
                node: node.clone(),
                host: self.host.clone(),
                port: self.port.into(),
                ..Default::default()
            };
            Some(Instance { create_revision: 1, mod_revision: 1, ..given.try_into().ok()? })
        };

        let (status, output) = if self.is_connected {
            (pb::Health::Passing, liveness::ALIVE_OUTPUT)
        } else {
            (pb::Health::Critical, "Agent not live or unreachable")
        };
        let liveness = pb::InstanceCheck {
            id: liveness::CHECK_ID.to_owned(),
            name: liveness::AGENT_CHECK_NAME.to_owned(),
            status: status.into(),
            output: output.to_owned(),
            ..Default::default()
        };
        let check = Check::reported(&liveness, /* definition */ "").ok()?;
        let record = Instance { checks: [check].into(), meta: node_meta, ..on_node(NODES, node)? };
        Some(Arc::new(Instance {
            node_record: Some(Arc::new(record)),
            meta: [("member".into(), self.name.as_str().into())].into(),
            ..on_node(MEMBERS_SERVICE, MEMBERS_SERVICE)?
        }))
    }
}

/// Keeps [`Catalog::members`] up to date. Never completes.
pub(crate) async fn follow(catalog: &Catalog, handle: &Handle) {
    /// A new member has no name until its first entries are applied.
    const STARTING_INTERVAL: Duration = Duration::from_millis(20);

    let mut published_checksum = 0;
    loop {
        let voters: Vec<_> = Voter::all(handle).into_iter().map(|voter| (voter.node_meta(catalog), voter)).collect();
        // Clients detect a change of a service by its index, which must be positive. This service is not stored and has
        // no revision, so its index is 30 bits of the voters' hash, plus 1.
        let checksum = (BuildHasherDefault::<DefaultHasher>::default().hash_one(&voters) >> 34).cast_signed() + 1;
        if checksum != published_checksum {
            published_checksum = checksum;
            let instances = voters.into_iter().filter_map(|(node_meta, voter)| voter.instance(node_meta)).collect();
            catalog.set_members(Service::new(MEMBERS_SERVICE.into(), checksum, instances));
        }

        let is_starting =
            members::get(&handle.read_view().view, handle.status().member).is_none_or(|own| own.name.is_empty());
        tokio::time::sleep(if is_starting { STARTING_INTERVAL } else { MEMBERS_INTERVAL }).await;
    }
}
