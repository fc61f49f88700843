//! Keeps instances out of service when a mistake in the files has taken away one of their checks.
//!
//! Usually the cluster still has that check, and lets it expire. It does not after the node has left, as in a reboot.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{Entry, Machine, Mode, Token, listing::Listing};
use crate::{ApiError, Definitions, Kind, text};

/// Starts the ID of the critical check that stands in for an invalid check of the node.
const PLACEHOLDER_PREFIX: &str = "invalid:";

#[derive(Default)]
pub(super) struct LostChecks {
    /// For each check, the service of the files that last had it. Only this tells a mistyped `service_id` from that of
    /// a program that has yet to register.
    pub(super) owners: BTreeMap<String, String>,
    of_node: BTreeSet<String>,
}

impl Machine {
    /// Whether a separate check is invalid, or names a service that the machine does not have.
    pub(super) fn is_lost(&self, check: &str) -> bool {
        let key = (Kind::Check, check.to_owned());
        self.mistakes.borrow().keys.contains(&key)
            || self.entry(&key).is_some_and(|entry| self.lacks_owner(&entry.spec))
    }

    pub(super) fn track_lost_checks(&self, files: &Definitions) {
        if self.options.mode != Mode::Agent {
            return;
        }
        let mistakes = self.mistakes.borrow();
        let mut owners = self.lost_checks.take().owners;
        owners.retain(|id, _| {
            let key = (Kind::Check, id.clone());
            mistakes.keys.contains(&key) || (files.entries.contains_key(&key) && self.is_lost(id))
        });
        for service in files.entries.values().filter(|definition| definition.kind == Kind::Service) {
            owners.extend(service.checks().iter().map(|check| (text(check, "id").to_owned(), service.id.clone())));
        }

        let mut of_node = BTreeSet::new();
        for key @ (kind, id) in &mistakes.keys {
            let has_no_service = match files.entries.get(key) {
                Some(definition) => text(&definition.body, "serviceid").is_empty(),
                // The name of its block is mistyped.
                None => self.known.borrow().contains(key),
            };
            if *kind == Kind::Check && has_no_service && !owners.contains_key(id) {
                of_node.insert(id.clone());
            }
        }
        self.lost_checks.replace(LostChecks { owners, of_node });
    }

    /// The ID of a check that a service has lost, if it is not in the catalog and so would enter it unchecked.
    pub(super) fn missing_check(&self, entry: &Entry, node: &Listing) -> Option<String> {
        if !entry.is_service() || node.services.contains_key(entry.id()) {
            return None;
        }
        let is_missing = |id: &str| self.is_lost(id) && entry.spec.checks.iter().all(|check| check.id != id);
        let lost = self.lost_checks.borrow();
        lost.owners.iter().find(|(id, owner)| *owner == entry.id() && is_missing(id)).map(|(id, _)| id.clone())
    }

    pub(super) fn needs_placeholder(&self, id: &str) -> bool {
        id.strip_prefix(PLACEHOLDER_PREFIX).is_some_and(|id| self.lost_checks.borrow().of_node.contains(id))
    }

    pub(super) async fn register_placeholders(&self, node: &Listing) -> Result<(), ApiError> {
        let invalid = self.lost_checks.borrow().of_node.clone();
        for id in invalid {
            let placeholder = format!("{PLACEHOLDER_PREFIX}{id}");
            if !node.has_active_check(&id) && !node.has_active_check(&placeholder) {
                let body = json!({ "Name": placeholder, "TTL": "1h", "Notes": "The agent's log names the mistake." });
                self.link.put("agent/check/register", &Token::Own, &body).await?;
            }
        }
        Ok(())
    }
}
