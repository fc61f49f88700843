//! The check with which a machine shows that its node is alive, and the removal of nodes that have failed it.
//!
//! The check's name tells which command keeps it alive. Released members and agents read these names, so they are fixed.

use conclave_node::handle::Handle;
use conclave_state::{error::Error, mvcc::ReadView};

use crate::{Change, Check, CheckKind, Health, Instance, InstanceKey, Registry, RegistryError, Write, store};

pub const CHECK_ID: &str = "serfHealth";
/// The check's name on a node of `conclavectl consul agent`, as in Consul.
pub const AGENT_CHECK_NAME: &str = "Serf Health Status";
/// Starts its name on a node of `conclavectl consul register`. The host name follows, which tells a new machine from
/// the former one at its address.
pub const REGISTER_CHECK_PREFIX: &str = "Registration from ";
pub const ALIVE_OUTPUT: &str = "Agent alive and reachable";

impl Instance {
    /// The check that fails when this node's machine falls silent.
    #[must_use]
    pub fn liveness(&self) -> Option<&Check> {
        self.check(CHECK_ID).filter(|check| matches!(check.kind, CheckKind::Ttl { .. }))
    }

    /// Like [`Self::liveness`], but also finds the check that a stopped `conclavectl consul register` leaves behind.
    #[must_use]
    pub fn presence(&self) -> Option<&Check> {
        self.liveness().or_else(|| self.checks.iter().find(|check| check.name.starts_with(REGISTER_CHECK_PREFIX)))
    }

    #[must_use]
    pub fn has_agent(&self) -> bool {
        self.liveness().is_some_and(|check| *check.name == *AGENT_CHECK_NAME)
    }
}

/// One uninterrupted failure of a node. A node that recovers and fails again yields another value.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct FailedNode {
    pub name: Box<str>,
    create_revision: i64,
    transitions: u32,
}

impl FailedNode {
    fn of(node: &Instance) -> Option<Self> {
        let check = node.liveness().filter(|check| check.status == Health::Critical)?;
        Some(Self { name: node.node.clone(), create_revision: node.create_revision, transitions: check.transitions })
    }
}

/// Denies a write unless the node's record meets `condition`.
fn require_node(view: &ReadView, name: &str, condition: impl Fn(&Instance) -> bool) -> Result<(), Error> {
    store::registration(view, &InstanceKey::of_node(name)).filter(condition).map(drop).ok_or(Error::PermissionDenied)
}

impl Registry {
    /// Renews a node's liveness check if it passes and has these notes. This never revives a node.
    ///
    /// # Errors
    /// `PermissionDenied` if there is no such check.
    pub async fn renew_liveness(&self, handle: &Handle, node: &str, notes: &str) -> Result<(), RegistryError> {
        let is_match = |check: &Check| check.status == Health::Passing && *check.notes == *notes;
        let authorize = |view: &ReadView| require_node(view, node, |node| node.liveness().is_some_and(is_match));
        // A stranger's request must not cost the leader anything.
        authorize(&handle.read_view())?;

        let change = Change::Heartbeat { check: CHECK_ID.into(), status: Health::Passing, output: ALIVE_OUTPUT.into() };
        self.write(handle, &Write { key: InstanceKey::of_node(node), change }, None, &authorize).await.map(drop)
    }

    /// Lists no node while a full store could hide a recovery. Does not load the catalog.
    #[must_use]
    pub fn failed_nodes(&self, handle: &Handle) -> Vec<FailedNode> {
        let nodes = self.catalog.node_records().filter(|_| self.can_store_recovery(handle));
        nodes.iter().flat_map(|nodes| nodes.instances()).filter_map(|node| FailedNode::of(node)).collect()
    }

    /// Removes a node with its instances.
    ///
    /// # Errors
    /// Fails if a write fails, or if the node has recovered.
    pub async fn remove_failed_node(&self, handle: &Handle, failed: &FailedNode) -> Result<(), RegistryError> {
        let still_fails =
            |view: &ReadView| require_node(view, &failed.name, |node| FailedNode::of(node).as_ref() == Some(failed));
        for instance in self.catalog.in_removal_order(&failed.name) {
            self.write(handle, &Write { key: instance.key(), change: Change::Deregister }, None, &still_fails).await?;
        }
        Ok(())
    }
}
