//! What the cluster has registered for a node.

use std::collections::BTreeMap;

use conclave_registry::{Health, MEMBERS_SERVICE, liveness};
use serde::Deserialize;
use serde_json::Value;

use super::{Link, Token};
use crate::{ApiError, text};

/// The fields of each service, by its ID.
pub(crate) type Services = BTreeMap<String, Value>;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedCheck {
    pub(super) name: String,
    pub(super) status: Health,
    #[serde(rename = "Type", default)]
    pub(super) kind: ListedKind,
    /// Empty for a check of the node.
    #[serde(rename = "ServiceID")]
    pub(super) service_id: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ListedKind {
    /// Only a status, as `consul import` copies it.
    #[default]
    #[serde(rename = "")]
    Fixed,
    Ttl,
    Alias,
    Maintenance,
    /// The leader probes a target.
    #[serde(other)]
    Probe,
}

impl ListedCheck {
    /// Whether an agent registers checks of this kind.
    pub(super) fn may_be_an_agents(&self) -> bool {
        matches!(self.kind, ListedKind::Ttl | ListedKind::Alias)
    }
}

/// The services and checks of a node that one token may read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Listing {
    /// The node's own fields. Only the reply to `catalog/node` has them.
    pub(super) node: Value,
    pub(super) services: Services,
    #[serde(skip)]
    pub(super) checks: BTreeMap<String, ListedCheck>,
}

impl Listing {
    pub(super) async fn read(link: &Link, token: &Token) -> Result<Self, ApiError> {
        let services = link.get("agent/services", token).await?;
        Ok(Self { node: Value::Null, services, checks: link.get("agent/checks", token).await? })
    }

    pub(super) fn address(&self) -> &str {
        text(&self.node, "Address")
    }

    pub(super) fn health_of(&self, check: &str) -> Option<Health> {
        Some(self.checks.get(check)?.status)
    }

    pub(super) fn has_active_check(&self, id: &str) -> bool {
        self.checks.get(id).is_some_and(|check| check.kind != ListedKind::Fixed)
    }

    /// The status of the check that fails when the node's machine falls silent.
    pub(super) fn liveness(&self) -> Option<Health> {
        Some(self.checks.get(liveness::CHECK_ID).filter(|check| check.kind == ListedKind::Ttl)?.status)
    }

    pub(super) fn is_alive_elsewhere(&self, address: &str) -> bool {
        self.liveness() == Some(Health::Passing) && !["", address].contains(&self.address())
    }

    /// The checks of a service, or of the node if `subject` is `None`.
    pub(super) fn checks_of(&self, subject: Option<&str>) -> impl Iterator<Item = (&String, &ListedCheck)> {
        self.checks.iter().filter(move |(_, check)| check.service_id == subject.unwrap_or_default())
    }

    /// Whether a service or the node is healthy, or `None` if no listed instance depends on that.
    pub(super) fn is_healthy(&self, subject: Option<&str>) -> Option<bool> {
        let is_listed = subject.map_or(!self.services.is_empty(), |id| self.services.contains_key(id));
        is_listed.then(|| self.checks_of(subject).all(|(_, check)| check.status.is_healthy()))
    }

    /// Whether a service on an agent's node need not be the agent's. The programs of imported copies, and of instances
    /// that the leader probes, were running before the agent and will not register again.
    pub(super) fn is_foreign(&self, id: &str) -> bool {
        self.services.get(id).is_some_and(|service| {
            service["Imported"] == true
                || service["Service"] == MEMBERS_SERVICE
                || self.checks_of(Some(id)).any(|(_, check)| check.kind == ListedKind::Probe)
        })
    }
}
