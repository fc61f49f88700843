//! Alias checks, which take the status of another instance or of a node.
//!
//! The leader calls [`Alias::evaluate`] after the catalog changes, and stores the result if it differs.
//!
//! A *node* is a machine that instances run on, as in Consul. Its *record* holds its own address and checks, and is
//! stored like an instance.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Catalog, Health, Instance, InstanceKey, model::is_default};

/// The target of an alias check.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Alias {
    /// The target's node. Empty means an instance that was registered without a node, not any node.
    pub node: Box<str>,
    /// The target instance's ID. Empty if the target is the node itself.
    pub instance_id: Box<str>,
    /// If set, only an instance of this service can be the target. Another service may later register the same
    /// instance ID, and the alias would reveal its health to an author who may not read that service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Option<Box<str>>,
}

impl Alias {
    /// The instances on `node` with the target's ID, or everything on that node if `instance_id` is empty.
    #[must_use]
    pub fn find(&self, catalog: &Catalog) -> Vec<Arc<Instance>> {
        // The first lookup finds managed instances by the exact node name that they were registered with, even an empty
        // one. The fallback lists the whole node, ignoring case. Only it finds the record of the node, plain records,
        // and instances by a node name that comes from their host.
        let mut found = catalog.find_instances(&self.node, &self.instance_id);
        if found.is_empty() {
            found = catalog.on_node(&self.node);
        }
        found
            .retain(|instance| self.instance_id.is_empty() || (!instance.is_node() && instance.id == self.instance_id));
        found.retain(|instance| self.service.as_ref().is_none_or(|service| *service == instance.service));
        found
    }

    /// Returns the status and output for the check `own_id` of `owner`.
    ///
    /// The status is the worst among the checks of the target instance and of its node. If the target is a node, only
    /// the node's own checks count. Maintenance counts as critical.
    pub(crate) fn evaluate(&self, catalog: &Catalog, owner: &InstanceKey, own_id: &str) -> (Health, &'static str) {
        // `Health` is ordered from best to worst, so `max` picks the worst status.
        let status_of = |target: &Instance| {
            // A check that counted itself could never recover.
            let others = target.checks.iter().filter(|check| *check.id != *own_id || target.key() != *owner);
            others.map(|check| check.status).chain(target.maintenance.is_some().then_some(Health::Critical)).max()
        };

        let found = self.find(catalog);
        let Some(first) = found.first() else {
            return (Health::Critical, "the aliased instance or node is not registered");
        };

        let targets_node = self.instance_id.is_empty();
        let instances: &[Arc<Instance>] = if targets_node { &[] } else { &found[..] };
        let instances = instances.iter().map(Arc::as_ref);
        let node = catalog.node_record(&first.node_name());
        match instances.chain(node.as_deref()).filter_map(status_of).max() {
            None => (Health::Passing, "No checks found."),
            Some(Health::Passing) => (Health::Passing, "All checks passing."),
            Some(status) => (status, "an aliased check is not passing"),
        }
    }
}
