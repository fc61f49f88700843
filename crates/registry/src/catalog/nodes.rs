//! Lookups by node. A node exists if it has a record or an instance. `node_record` and `on_node` ignore the case of a
//! node's name, while `find_instances`, `find_by_check` and `has_node_exact_case` need the exact name.
//!
//! The index `by_node` lists each instance under several search terms ([`Term`]). It stores only their hashes, so each
//! lookup also checks that a candidate really matches. `Term::Id` covers the IDs of both instances and checks.
//!
//! A *node* is a machine that instances run on, as in Consul. Its *record* holds its own address and checks, and is
//! stored like an instance. A *managed* instance was registered through the registry, and not by writing its key
//! directly.

use std::sync::Arc;

use super::{Catalog, index::Term};
use crate::{Host, Instance, InstanceKey, NODES, Service};

impl Catalog {
    /// The managed instances with this ID on `node`, in any service.
    #[must_use]
    pub fn find_instances(&self, node: &str, id: &str) -> Vec<Arc<Instance>> {
        self.read().by_node.find(&Term::Id { node, id }, |instance| {
            *instance.node == *node && *instance.id == *id && !instance.is_node()
        })
    }

    /// The managed instances on `node` that have this check, and the node's record if that has it.
    #[must_use]
    pub fn find_by_check(&self, node: &str, id: &str) -> Vec<Arc<Instance>> {
        self.read()
            .by_node
            .find(&Term::Id { node, id }, |instance| *instance.node == *node && instance.check(id).is_some())
    }

    /// The records of all nodes.
    #[must_use]
    pub fn node_records(&self) -> Option<Arc<Service>> {
        self.read().services.get(NODES).cloned()
    }

    #[must_use]
    pub fn node_record(&self, name: &str) -> Option<Arc<Instance>> {
        self.instance(&InstanceKey::of_node(name))
    }

    /// The records of the nodes that have this address.
    #[must_use]
    pub fn nodes_at(&self, address: &Host) -> Vec<Arc<Instance>> {
        self.read()
            .by_node
            .find(&Term::NodeAddress(address), |instance| instance.is_node() && instance.host == *address)
    }

    /// The records of the nodes that were registered with this UUID.
    #[must_use]
    pub fn nodes_with_id(&self, id: &str) -> Vec<Arc<Instance>> {
        let has_id = |instance: &Instance| instance.node_uuid().is_some_and(|own| own.eq_ignore_ascii_case(id));
        self.read().by_node.find(&Term::NodeId(id.to_ascii_lowercase()), has_id)
    }

    /// The instances that have this address, in any service.
    #[must_use]
    pub fn instances_at(&self, address: &Host) -> Vec<Arc<Instance>> {
        self.read()
            .by_node
            .find(&Term::InstanceAddress(address), |instance| !instance.is_node() && instance.host == *address)
    }

    /// A node's instances and its record.
    #[must_use]
    pub fn on_node(&self, name: &str) -> Vec<Arc<Instance>> {
        self.read()
            .by_node
            .find(&Term::Node(name.to_ascii_lowercase()), |instance| instance.node_name().eq_ignore_ascii_case(name))
    }

    /// A node's managed instances, and then its record.
    ///
    /// The record's maintenance or failing checks may be keeping the instances out of service. If it were removed first,
    /// they would appear healthy until their own removal.
    #[must_use]
    pub fn in_removal_order(&self, node: &str) -> Vec<Arc<Instance>> {
        let mut found = self.on_node(node);
        found.retain(|instance| instance.managed);
        found.sort_by_key(|instance| instance.is_node());
        found
    }

    /// The name of a node as its record has it, or else its first instance.
    #[must_use]
    pub fn node_spelling(&self, name: &str) -> Option<String> {
        let known = self.node_record(name).or_else(|| self.on_node(name).into_iter().next())?;
        Some(known.node_name().into_owned())
    }

    /// Whether anything was registered under exactly this node name.
    #[must_use]
    pub fn has_node_exact_case(&self, name: &str) -> bool {
        self.read().by_node.candidates(&Term::Node(name.to_ascii_lowercase())).any(|instance| *instance.node == *name)
    }
}
