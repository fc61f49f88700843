//! Describes the caller's node and the cluster's members as Consul describes its agents and servers.

use conclave_api::Principal;
use conclave_registry::{MEMBERS_SERVICE, Voter};
use conclave_state::members;
use serde_json::{Value, json};

use crate::{
    Consul,
    caller::{Caller, IdScope},
    catalog::denied,
    json::{Node, node_id},
    reply::{self, Error, Reply},
    status::address,
};

/// Clients choose features by this version. Nomad places no service below 1.8.
const CONSUL_VERSION: &str = "1.16.0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MembersRoute {
    Identity,
    List,
    Raft,
}

impl Consul {
    pub(crate) fn members(&self, route: MembersRoute, caller: &Caller, principal: &Principal) -> Reply {
        let voters = Voter::all(self.access.handle());
        let is_visible = |voter: &Voter| match principal.rules() {
            Some(_) => principal.may_read_node(&voter.node),
            None => principal.may_read(MEMBERS_SERVICE),
        };
        let value = match route {
            MembersRoute::Identity if principal.is_nobody() => return Err(Error::denied("this needs a token")),
            MembersRoute::Identity => self.identity(caller, principal),
            MembersRoute::List => {
                let servers = voters.iter().filter(|voter| is_visible(voter));
                servers
                    .map(|voter| self.gossip_member(voter, "consul"))
                    .chain(self.machines(&voters, principal)?)
                    .collect()
            }
            MembersRoute::Raft if !principal.may_read(MEMBERS_SERVICE) => return Err(denied("read", MEMBERS_SERVICE)),
            MembersRoute::Raft if !voters.iter().all(is_visible) => {
                return Err(Error::denied("this needs read permission on the nodes of the members"));
            }
            MembersRoute::Raft => self.raft_configuration(),
        };
        Ok(reply::json(value.to_string()))
    }

    /// Describes the machines that report whether they are alive, except for those of `voters`.
    fn machines(&self, voters: &[Voter], principal: &Principal) -> Result<Vec<Value>, Error> {
        let Some(nodes) = self.access.catalog()?.node_records() else { return Ok(Vec::new()) };
        let is_listed = |name: &str| principal.may_read_node(name) && voters.iter().all(|voter| voter.node != name);
        let described = nodes.instances().iter().filter(|node| is_listed(&node.node)).filter_map(|node| {
            let is_connected = node.liveness()?.status.is_healthy();
            let machine = Voter {
                name: String::new(),
                node: node.node.to_string(),
                host: node.host.to_string(),
                port: 0,
                is_connected,
            };
            Some(self.gossip_member(&machine, "node"))
        });
        Ok(described.collect())
    }

    /// Describes a machine as a member of Consul's gossip pool.
    ///
    /// `role` is `consul` for a server, and `node` for a client. The protocol versions are those of every current Consul.
    fn gossip_member(&self, Voter { name, node, host, port, is_connected }: &Voter, role: &str) -> Value {
        const ALIVE: u8 = 1;
        const FAILED: u8 = 4;
        json!({
            "Name": node,
            "Addr": host,
            "Port": port,
            "Tags": {
                "acls": if self.access.handle().read_view().is_auth_enabled { "1" } else { "0" },
                "build": format!("{CONSUL_VERSION}:"),
                "dc": self.options.datacenter,
                "id": node_id(node),
                "member": name,
                "port": port.to_string(),
                "raft_vsn": "3",
                "role": role,
                "segment": "",
                "vsn": "2",
                "vsn_max": "3",
                "vsn_min": "2",
            },
            "Status": if *is_connected { ALIVE } else { FAILED },
            "ProtocolMin": 1,
            "ProtocolMax": 5,
            "ProtocolCur": 2,
            "DelegateMin": 2,
            "DelegateMax": 5,
            "DelegateCur": 4,
        })
    }

    fn raft_configuration(&self) -> Value {
        let handle = self.access.handle();
        let members = members::all(&handle.read_view().view);
        let voters = Voter::all(handle);
        let servers = members.iter().map(|member| {
            let node = voters.iter().find(|voter| voter.name == member.name).map_or(&member.name, |voter| &voter.node);
            json!({
                "ID": node_id(node),
                "Node": node,
                "Address": address(member),
                "Leader": handle.status().leader == Some(member.id),
                "ProtocolVersion": "3",
                "Voter": !member.learner,
            })
        });
        json!({ "Servers": servers.collect::<Value>(), "Index": 0 })
    }

    /// The reply of `agent/self`. The Go client requires every top-level value to be an object.
    fn identity(&self, caller: &Caller, principal: &Principal) -> Value {
        let datacenter = &self.options.datacenter;
        let record = self.access.catalog().ok().and_then(|catalog| catalog.node_record(&caller.node_name));
        let mut node = match record {
            Some(record) if principal.may_read_node(&record.node) => json!(Node::of(&record, datacenter)),
            _ => json!({ "ID": node_id(&caller.node_name) }),
        };
        node["Meta"]["conclave-version"] = env!("CARGO_PKG_VERSION").into();

        // The caller does not vote. The type only carries the fields that `gossip_member` needs.
        let agent = Voter {
            name: String::new(),
            node: caller.node_name.clone(),
            host: caller.address.clone(),
            port: 0,
            is_connected: true,
        };
        let servers = Voter::all(self.access.handle()).len();
        let mut identity = json!({
            "Config": {
                "Datacenter": datacenter,
                "PrimaryDatacenter": datacenter,
                "NodeName": caller.node_name,
                "NodeID": node["ID"],
                "Revision": "",
                "Server": false,
                "Version": CONSUL_VERSION,
            },
            // Nomad and Patroni read these. -1 turns a port off.
            "DebugConfig": {
                "ConnectEnabled": false,
                "DNSPort": -1,
                "GRPCPort": -1,
                "GRPCTLSPort": -1,
                "SessionTTLMin": "10s",
            },
            "Coord": { "Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.000_01 },
            "Member": self.gossip_member(&agent, "node"),
            "Meta": node["Meta"],
            "Stats": { "consul": { "known_servers": servers.to_string(), "server": "false" } },
        });
        if self.options.id_scope == IdScope::Cluster {
            // For `conclavectl consul register`.
            identity["DebugConfig"]["SharedIDs"] = true.into();
        }
        identity
    }
}
