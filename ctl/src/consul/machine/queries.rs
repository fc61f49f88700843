//! Questions about a machine's entries that an agent answers without a member.

use super::{Entry, Key, Machine, NODE_MAINTENANCE, Token, maintenance_id};
use crate::consul::{
    Kind,
    local_check::{CRITICAL, PASSING, WARNING},
    text,
};

impl Entry {
    /// The ID of the service that the entry's checks belong to, or `None` for the node.
    fn subject(&self) -> Option<&str> {
        if self.definition.kind == Kind::Service { Some(self.definition.id.as_str()) } else { self.owner() }
    }

    fn has_check(&self, id: &str) -> bool {
        self.checks.borrow().iter().any(|check| check.id() == id)
    }
}

impl Machine {
    /// Returns an ID that `entry` would take from another service or from the node, and from another token. A member
    /// checks only the right to the entry's own service.
    pub(crate) fn contested_id(&self, entry: &Entry) -> Option<String> {
        for other in self.entries.borrow().values() {
            if self.link.is_same(&other.token.borrow(), &entry.token.borrow()) {
                continue;
            }
            let is_same_service = entry.definition.kind == Kind::Service && other.key() == entry.key();
            if is_same_service && other.definition.body["name"] != entry.definition.body["name"] {
                return Some(entry.definition.id.clone());
            }
            if other.subject() != entry.subject()
                && let Some(check) = entry.checks.borrow().iter().find(|check| other.has_check(check.id()))
            {
                return Some(check.id().to_owned());
            }
        }
        None
    }

    /// The tokens that have registered a service, or the checks with an ID.
    pub(crate) fn holders(&self, key: &Key) -> Vec<Token> {
        match key {
            (Kind::Service, _) => self.entry(key).iter().map(|entry| entry.token.borrow().clone()).collect(),
            (Kind::Check, id) => self.checks_named(id).iter().map(|check| check.token.borrow().clone()).collect(),
        }
    }

    /// The worst status of the services whose `field` has this value. Returns `None` unless `token` has registered them,
    /// and every status is known here.
    pub(crate) fn local_health(&self, field: &str, value: &str, token: &Token) -> Option<&'static str> {
        let entries = self.entries.borrow();
        let mut services: Vec<_> = entries.values().collect();
        services.retain(|entry| entry.definition.kind == Kind::Service && text(&entry.definition.body, field) == value);
        if services.is_empty() || services.iter().any(|entry| !self.link.is_same(&entry.token.borrow(), token)) {
            return None;
        }

        let maintenance = self.maintenance.borrow();
        if maintenance.contains_key(NODE_MAINTENANCE)
            || services.iter().any(|entry| maintenance.contains_key(&maintenance_id(&entry.definition.id)))
        {
            return Some(CRITICAL);
        }

        let of_node = entries.values().filter(|entry| entry.subject().is_none());
        let checks = services.into_iter().chain(of_node).flat_map(|entry| self.checks_of(entry));
        let statuses: Vec<String> = checks.map(|check| check.status()).collect::<Option<_>>()?;
        let failure =
            [CRITICAL, WARNING].into_iter().find(|worst| statuses.iter().any(|status| status.as_str() == *worst));
        Some(failure.unwrap_or(PASSING))
    }
}
