//! A *round* compares a machine's entries with the cluster's listing, and corrects the cluster.

use std::{collections::BTreeMap, rc::Rc};

use serde_json::{Value, json};

use super::{
    Check, Entry, Key, LIVENESS_CHECK, Machine, Mode, NODE_MAINTENANCE, Token, entry::record_initial_status,
    maintenance_id, node::NodeListing,
};
use crate::{
    consul::{ApiError, Kind, encoded, text},
    print::{emit, escaped, warn},
};

/// The replies to `agent/services` and `agent/checks`. They show only the entries that their token may read.
struct Listing {
    services: Value,
    checks: Value,
}

impl Machine {
    /// Runs one round, and returns the number of registrations that the cluster refused.
    pub(crate) async fn synchronize(&self) -> Result<usize, ApiError> {
        let _turn = self.turn.lock().await;
        let outcome = match &self.link.node {
            Some(name) => self.register_named_node(name).await,
            None => self.register_node_at_address().await.map(|()| NodeListing::default()),
        };
        self.has_tried_node.send_replace(true);
        let mut refused = 0;
        let node = match outcome {
            Err(error @ ApiError::Refused { .. }) if !error.is_members_fault() => {
                self.node.warn_once(&format!("cannot register this machine's node: {error}"));
                refused += 1;
                NodeListing::default()
            }
            outcome => outcome?,
        };
        self.link.may_report.set(!self.node.is_taken.get());
        if self.node.is_taken.get() {
            return Ok(1);
        }

        // A drained machine must be drained again before its services return.
        warn_if_refused(self.restore_maintenance(NODE_MAINTENANCE, &node.checks).await, "maintenance")?;
        self.remove_dropped(&node).await?;

        let mut listings = BTreeMap::new();
        let keys: Vec<Key> = self.entries.borrow().keys().cloned().collect();
        for entry in keys.iter().filter_map(|key| self.entry(key)) {
            let mut outcome = self.synchronize_entry(&entry, &mut listings).await;
            if matches!(outcome, Err(ApiError::Refused { status: 403, .. })) && self.switch_token(&entry) {
                outcome = self.synchronize_entry(&entry, &mut listings).await;
            }
            refused += usize::from(warn_if_refused(outcome, &entry.definition.label())?);
        }
        Ok(refused)
    }

    /// A file's definition without a token may use the agent's own or, as in Consul, the default one.
    fn switch_token(&self, entry: &Entry) -> bool {
        if self.options.mode != Mode::Agent || !entry.is_from_file() {
            return false;
        }
        let mut token = entry.token.borrow_mut();
        *token = match *token {
            Token::Own => Token::Default,
            Token::Default => Token::Own,
            Token::Given(_) => return false,
        };
        true
    }

    /// Deregisters the entries that the machine no longer has.
    async fn remove_dropped(&self, node: &NodeListing) -> Result<(), ApiError> {
        let mut dropped = self.known.borrow().clone();
        dropped.extend(owned_by_agent(node));
        dropped.retain(|key| match key {
            (Kind::Check, id) if self.options.mode == Mode::Agent => self.checks_named(id).is_empty(),
            key => self.entry(key).is_none(),
        });

        // Services come first. Without its failing check, one would appear healthy.
        for key in &dropped {
            let (kind, id) = key;
            let (path, body) = match (&self.link.node, kind) {
                // On this route, write permission on the node is enough.
                (Some(name), Kind::Service) => {
                    ("catalog/deregister".to_owned(), json!({ "Node": name, "ServiceID": id }))
                }
                (Some(name), Kind::Check) => ("catalog/deregister".to_owned(), json!({ "Node": name, "CheckID": id })),
                (None, _) => (format!("agent/{}/deregister/{}", kind.name(), encoded(id)), json!({})),
            };
            let outcome = self.link.put(&path, &Token::Own, &body).await;
            if !outcome.as_ref().is_err_and(ApiError::is_transient) {
                self.known.borrow_mut().remove(key);
            }
            warn_if_refused(outcome, id)?;
        }
        if !dropped.is_empty() {
            self.save().await.unwrap_or_else(warn);
        }
        Ok(())
    }

    async fn synchronize_entry(&self, entry: &Entry, listings: &mut BTreeMap<Token, Listing>) -> Result<(), ApiError> {
        let token = entry.token.borrow().clone();
        if !listings.contains_key(&token) {
            let services = self.link.get("agent/services", &token).await?;
            let checks = self.link.get("agent/checks", &token).await?;
            listings.insert(token.clone(), Listing { services, checks });
        }
        let listing = &listings[&token];
        let checks = self.checks_of(entry);
        let listed = entry.listing(&listing.services);

        // The leader also removes an instance whose reports cannot reach it. Only this machine knows the difference.
        if listed.is_none() && !entry.is_from_file() && checks.iter().any(|check| check.has_outlasted_its_service()) {
            self.remove(&entry.key());
            self.save().await.unwrap_or_else(warn);
            return Ok(());
        }

        // A registration restarts the timer of a TTL check, so registering in every round would keep an instance
        // healthy after it has stopped sending heartbeats.
        let is_registered = listed.is_some()
            && *entry.registered.borrow() == listed
            && checks.iter().all(|check| is_active(&listing.checks[check.id()]));
        if !is_registered {
            self.register(entry, &checks, listing).await?;
        }
        if entry.definition.kind == Kind::Service {
            self.restore_maintenance(&maintenance_id(&entry.definition.id), &listing.checks).await?;
        }
        for check in checks {
            if check.status().is_some_and(|status| listing.checks[check.id()]["Status"] != status) {
                check.send_latest(&self.link).await?;
            }
        }
        Ok(())
    }

    async fn register(&self, entry: &Entry, checks: &[Rc<Check>], listing: &Listing) -> Result<(), ApiError> {
        // After a reload or restart, the initial status must not replace the current one.
        let uses_initial_status = |check: &Check| entry.is_new.get() && !is_active(&listing.checks[check.id()]);
        let bodies = checks.iter().map(|check| {
            let mut body = check.body.clone();
            if !uses_initial_status(check) {
                body["status"] = Value::Null;
            }
            body
        });
        let mut body = entry.body_with(bodies.collect());
        if body["enabletagoverride"] == true
            && let Some(listed) = listing.services.get(&entry.definition.id)
        {
            body["tags"] = listed["Tags"].clone();
        }
        let path = format!("agent/{}/register?replace-existing-checks=true", entry.definition.kind.name());
        let token = entry.token.borrow().clone();
        self.link.put(&path, &token, &body).await?;

        for check in checks {
            // Only an agent sees the later reports of programs.
            if self.options.mode == Mode::Agent && uses_initial_status(check) {
                record_initial_status(check);
            }
            check.wake.notify_one();
        }
        entry.is_new.set(false);
        let services = self.link.get("agent/services", &token).await?;
        entry.registered.replace(entry.listing(&services));
        // A closed output is no reason to stop the checks.
        let _ = emit(format!("{} registered\n", escaped(&entry.definition.label())).as_bytes());
        Ok(())
    }

    async fn restore_maintenance(&self, id: &str, listed_checks: &Value) -> Result<(), ApiError> {
        let wanted = self.maintenance.borrow().get(id).cloned();
        match wanted {
            Some(wanted) if listed_checks[id].is_null() => self.link.put(&wanted.path, &wanted.token, &json!({})).await,
            _ => Ok(()),
        }
    }
}

/// The services and checks on an agent's node that must be its own. That leaves out imported copies and instances that
/// the leader probes, whose programs were running before the agent and will not register again.
fn owned_by_agent(node: &NodeListing) -> Vec<Key> {
    let checks = || node.checks.as_object().into_iter().flatten();
    let is_probed = |check: &Value| matches!(text(check, "Type"), "http" | "tcp" | "grpc" | "h2ping");
    let is_foreign = |id: &str| {
        let service = &node.catalog["Services"][id];
        service["Imported"] == true
            || service["Service"] == "consul"
            || (!id.is_empty() && checks().any(|(_, check)| check["ServiceID"] == id && is_probed(check)))
    };

    let services = node.catalog["Services"].as_object().into_iter().flatten().filter(|(id, _)| !is_foreign(id));
    let own_checks = checks().filter(|(id, check)| {
        *id != LIVENESS_CHECK && matches!(text(check, "Type"), "ttl" | "alias") && !is_foreign(text(check, "ServiceID"))
    });
    services
        .map(|(id, _)| (Kind::Service, id.clone()))
        .chain(own_checks.map(|(id, _)| (Kind::Check, id.clone())))
        .collect()
}

/// Turns a refused request into a warning, so that one bad definition does not keep the others out of service. Returns
/// whether the request was refused.
fn warn_if_refused(outcome: Result<(), ApiError>, label: &str) -> Result<bool, ApiError> {
    match outcome {
        Ok(()) => Ok(false),
        Err(error) if error.is_members_fault() => Err(error),
        Err(ApiError::Refused { body, .. }) => {
            warn(format_args!("{label}: {body}"));
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

/// Whether the cluster lists this check as an active one. `consul import` copies only the last status of a check, and
/// such a copy has no `Type`.
fn is_active(check: &Value) -> bool {
    !text(check, "Type").is_empty()
}
