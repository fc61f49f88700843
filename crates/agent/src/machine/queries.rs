//! Questions about a machine's entries that an agent answers without a member.

use conclave_consul::for_agents::{NODE_MAINTENANCE, session_relies_on_node};
use conclave_registry::Health;

use super::{Key, Machine, Mode, Token, maintenance_id};
use crate::{Kind, spec::Spec};

/// What the machine knows about one of its services.
pub(crate) struct LocalHealth {
    pub(crate) id: String,
    /// The worst status that is known here.
    pub(crate) health: Health,
    /// Whether the status of every check is known here.
    pub(crate) is_complete: bool,
    pub(crate) token: Token,
}

impl Machine {
    /// Returns an ID that `spec` would take from another service or from the node, and from another token. A member
    /// checks only the right to the entry's own service.
    pub(crate) fn contested_id(&self, spec: &Spec, token: &Token) -> Option<String> {
        for other in self.entries.borrow().values().filter(|other| !self.link.is_same(&other.token(), token)) {
            if other.is_service() && other.spec.key() == spec.key() && other.spec.name != spec.name {
                return Some(other.id().to_owned());
            }
            if other.spec.subject != spec.subject
                && let Some(check) =
                    other.checks().iter().find(|check| spec.checks.iter().any(|new| new.id == check.id()))
            {
                return Some(check.id().to_owned());
            }
        }
        None
    }

    /// The tokens that have registered a service, or the checks with an ID.
    pub(crate) fn holders(&self, key: &Key) -> Vec<Token> {
        match key {
            (Kind::Service, _) => self.entry(key).iter().map(|entry| entry.token()).collect(),
            (Kind::Check, id) => self.checks_named(id).iter().map(|check| check.token.borrow().clone()).collect(),
        }
    }

    /// Whether `spec` is a separate check of a service that the machine does not have.
    pub(super) fn lacks_owner(&self, spec: &Spec) -> bool {
        spec.owner().is_some_and(|id| self.entry(&(Kind::Service, id.to_owned())).is_none())
    }

    /// Whether `spec` is a service that would stay healthy after the machine's death: no check of its own would expire,
    /// and the node has no liveness check.
    pub(crate) fn would_outlive_machine(&self, spec: &Spec) -> bool {
        self.options.mode == Mode::Agent
            && !self.has_claimed_node()
            && spec.definition.kind == Kind::Service
            && spec.checks.iter().all(|check| check.ttl().is_none())
    }

    /// Like [`Self::would_outlive_machine`], for the body of `session/create`.
    pub(crate) fn session_would_outlive_machine(&self, body: &[u8]) -> bool {
        !self.has_claimed_node() && self.link.node.as_ref().is_some_and(|node| session_relies_on_node(body, node))
    }

    pub(crate) fn local_health(&self, is_selected: impl Fn(&Spec) -> bool) -> Vec<LocalHealth> {
        let entries = self.all_entries();
        let maintenance = self.maintenance.borrow();
        let mut found = Vec::new();
        for service in entries.iter().filter(|entry| entry.is_service() && is_selected(&entry.spec)) {
            let of_node = entries.iter().filter(|entry| entry.is_node_check()).flat_map(|entry| entry.checks());
            let mut statuses: Vec<_> = of_node.chain(self.checks_of(service)).map(|check| check.health()).collect();
            if maintenance.contains_key(NODE_MAINTENANCE) || maintenance.contains_key(&maintenance_id(service.id())) {
                statuses = vec![Some(Health::Critical)];
            }
            found.push(LocalHealth {
                id: service.id().to_owned(),
                health: statuses.iter().flatten().copied().max().unwrap_or(Health::Passing),
                is_complete: statuses.iter().all(Option::is_some),
                token: service.token(),
            });
        }
        found
    }
}
